"""What a gossip network and its nodes need to know about a run."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.contract import MeanStepper, TaskView
from offbeat.topologies import Topology
from offbeat.workers.fleet.links import Links
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import Work, gradient

if TYPE_CHECKING:
    import torch

    from offbeat.algorithms.gossip.allreduce import MeanClip


@dataclass(frozen=True, kw_only=True)
class NetworkSettings:
    """The validated description of a gossip run, from a training loop or from an experiment.

    The defaults describe a training loop, which computes the gradients itself and exchanges
    messages in synchronous rounds over reliable links.

    Attributes:
        method: The gossip method.
        topology: The communication graph, which also gives the number of nodes.
        seed: The seed of the initial model, the compressors and the lost messages.
        model: The model's size and initial value. The method's ``setup`` receives it.
        shapes: The shape of each tensor in the model.
        find_device: Returns the device of the gradients, or None if they are NumPy arrays. It is
            called only when needed, because it may initialise a GPU.
        mean_optimizer: The optimiser, if the method takes its steps.
        mean_clip: The clipping and weight decay of the mean gradient, without an optimiser.
        clips_mean: Whether the run clips the mean gradient, with or without an optimiser.
        is_adaptive: Whether the mean gradient is for an optimiser such as Adam, so that its small
            entries need fine steps of quantisation.
        gains_from_feedback: Whether it is for SGD or Muon, so that two bits feed their errors back.
        task: The task on which the nodes compute their jobs; None if their caller does that.
        work: The update rule of a job.
        first_progress: The run's progress at its start, if the schedule follows the run.
        is_scheduled: Whether a schedule changes the method's ``lr`` from round to round.
        is_asynchronous: Whether the nodes work without synchronous rounds.
        mixed_buffers: How many buffer entries a node sends with each message.
        loss: The probability of losing a message, unless there are ``links``.
        links: The routes between the nodes, each with its own probability of losing a message.
        misses_rounds: Whether nodes have outages that lose their jobs.
    """

    method: Gossip
    topology: Topology
    seed: int
    model: TaskView
    shapes: Sequence[tuple[int, ...]]
    find_device: Callable[[], "torch.device | None"]
    mean_optimizer: MeanStepper | None = None
    mean_clip: "MeanClip | None" = None
    clips_mean: bool = False
    is_adaptive: bool = False
    gains_from_feedback: bool = False
    task: Task | None = None
    work: Work = field(default_factory=gradient)
    first_progress: RunProgress | None = None
    is_scheduled: bool = False
    is_asynchronous: bool = False
    mixed_buffers: int = 0
    loss: float = 0.0
    links: Links | None = None
    misses_rounds: bool = False
