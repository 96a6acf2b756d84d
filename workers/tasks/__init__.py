"""Tasks: the objectives that runs minimise. Each computes the gradients of many jobs at once."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.workers.tasks.bilinear import Bilinear, bilinear
    from offbeat.workers.tasks.contract import TASKS, Task
    from offbeat.workers.tasks.eigenvectors import Eigenvectors, leading_eigenvectors
    from offbeat.workers.tasks.empirical import EmpiricalRisk
    from offbeat.workers.tasks.external import External, external
    from offbeat.workers.tasks.least_squares import LeastSquares, least_squares
    from offbeat.workers.tasks.lm import LanguageModel, lm
    from offbeat.workers.tasks.logistic import logistic
    from offbeat.workers.tasks.mixtures import mixtures
    from offbeat.workers.tasks.mlp import mlp
    from offbeat.workers.tasks.noisy import noisy
    from offbeat.workers.tasks.noisy_softmax import noisy_softmax
    from offbeat.workers.tasks.paths import Paths, paths
    from offbeat.workers.tasks.quadratic import Quadratic, quadratic
    from offbeat.workers.tasks.relu_convex import relu_convex
    from offbeat.workers.tasks.saddle import Saddle, saddle
    from offbeat.workers.tasks.sampled import sampled
    from offbeat.workers.tasks.target_projection import target_projection
    from offbeat.workers.tasks.torch.task import TorchTask
    from offbeat.workers.tasks.torch.task_file import OWN_FILE
    from offbeat.workers.tasks.vision import cnn, resnet
    from offbeat.workers.tasks.wasserstein import wasserstein
else:
    __getattr__ = export_lazily(__name__)

__all__ = [
    "OWN_FILE",
    "TASKS",
    "Bilinear",
    "Eigenvectors",
    "EmpiricalRisk",
    "External",
    "LanguageModel",
    "LeastSquares",
    "Paths",
    "Quadratic",
    "Saddle",
    "Task",
    "TorchTask",
    "bilinear",
    "cnn",
    "external",
    "leading_eigenvectors",
    "least_squares",
    "lm",
    "logistic",
    "mixtures",
    "mlp",
    "noisy",
    "noisy_softmax",
    "paths",
    "quadratic",
    "relu_convex",
    "resnet",
    "saddle",
    "sampled",
    "target_projection",
    "wasserstein",
]
