"""The arguments of ``TorchTask`` that the tasks ``torch``, ``cnn`` and ``resnet`` pass on."""

from typing import Annotated, Literal, TypedDict

from offbeat.core.registry import Fraction, PositiveInt, Seed
from offbeat.core.shared_options import Default
from offbeat.workers.data.partition import PartitionLike
from offbeat.workers.tasks.shards import BatchSize, Mean, Sampling


class DataOptions(TypedDict, total=False):
    """How the samples are divided among workers and into batches."""

    workers: Annotated[PositiveInt, Default(10, "Number of workers.")]
    partition: Annotated[
        PartitionLike,
        Default(
            "iid", 'How the samples are divided among workers, such as "iid" or "dirichlet(0.1)".'
        ),
    ]
    mean: Annotated[
        Mean, Default("workers", 'Weight all "workers" equally in the objective, or all "samples".')
    ]
    batch: Annotated[BatchSize, Default(32, 'Number of samples per forward pass, or "full".')]
    accumulate: Annotated[PositiveInt | None, Default(None, "Number of batches per gradient.")]
    sampling: Annotated[
        Sampling, Default("replacement", 'Sample with "replacement", or in reshuffled "passes".')
    ]
    holdout: Annotated[
        Fraction, Default(0.0, "Fraction of the data that is held out to measure accuracy.")
    ]


class ComputeOptions(TypedDict, total=False):
    """How and where the model computes."""

    autocast: Annotated[
        Literal["bfloat16"] | None,
        Default(None, '"bfloat16" runs the forward pass and the loss under ``torch.autocast``.'),
    ]
    recompute_buffers: Annotated[
        bool | None,
        Default(None, "Recompute BatchNorm statistics for the evaluated and the saved model."),
    ]
    seed: Annotated[
        Seed,
        Default(0, "Seeds the initial model, the partition, the batches and all random draws."),
    ]
    device: Annotated[
        str,
        Default("cpu", "The torch device that computes the gradients. The model is moved there."),
    ]
