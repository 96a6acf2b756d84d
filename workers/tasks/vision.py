"""Image classification with a built-in convolutional network: the tasks ``cnn`` and ``resnet``."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypedDict, Unpack

import numpy as np

from offbeat.core.errors import ConfigError
from offbeat.core.shared_options import Default, expand_options
from offbeat.workers.data.images import ImageData, Images, load_images
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.torch.options import ComputeOptions, DataOptions
from offbeat.workers.tasks.torch.samples import generators
from offbeat.workers.tasks.torch.task import TorchTask

if TYPE_CHECKING:
    from torch import nn
    from torch.utils.data import TensorDataset


Norm = Literal["batch", "group"]
# A data set is recognised by its contents, because a stored or deployed run knows only its folder.
FASHION_MNIST_FIRST_LABELS = [9, 0, 0, 3, 0, 2, 7, 2, 5, 5]
ROWS_PER_CHUNK = 1024  # images counted at a time for the pixel statistics


class AugmentOptions(TypedDict, total=False):
    """How training images are varied."""

    augment: Annotated[
        bool,
        Default(True, "Whether training batches are randomly cropped (padding 4) and flipped."),
    ]
    flip: Annotated[
        bool | None,
        Default(
            None,
            "Whether augmentation mirrors images. By default it does for colour images and "
            "Fashion-MNIST, and not for other grey images, such as digits.",
        ),
    ]


class ImageOptions(AugmentOptions, DataOptions, ComputeOptions):
    """The options that do not depend on the network."""


@TASKS.register("cnn")
@expand_options
def cnn(
    data: ImageData = "fashion-mnist",
    *,
    norm: Norm = "batch",
    **options: Unpack[ImageOptions],
) -> TorchTask:
    """A small convolutional network on MNIST, Fashion-MNIST or CIFAR-10, with a test set.

    It has two 3x3 convolutions of stride 2, with 16 and 32 channels, and a linear classifier.
    ``data`` and ``norm`` are those of ``resnet``.
    """
    from offbeat.workers.tasks.convnets import build_cnn

    return _build_task(
        lambda shape, classes: build_cnn(shape, classes, norm),
        data,
        **options,
    )


@TASKS.register("resnet")
@expand_options
def resnet(
    data: ImageData = "fashion-mnist",
    *,
    depth: Literal[8, 20] = 8,
    norm: Norm = "batch",
    **options: Unpack[ImageOptions],
) -> TorchTask:
    """ResNet-8 or ResNet-20 on MNIST, Fashion-MNIST or CIFAR-10, with a test set.

    The model takes images ``[B, C, H, W]`` with values in [0, 1]. Its first layer standardises
    them by the mean and standard deviation of the training split.

    Args:
        data: "mnist", "fashion-mnist", "cifar-10", or a folder of IDX files, CIFAR-10 batches or
            parquet files, with a training and a test split.
        depth: The number of layers.
        norm: "batch" for BatchNorm, "group" for GroupNorm with two groups.
    """
    from offbeat.workers.tasks.convnets import build_resnet

    return _build_task(
        lambda shape, classes: build_resnet(shape, classes, depth, norm),
        data,
        **options,
    )


def _build_task(
    build_network: Callable[[tuple[int, ...], int], "nn.Sequential"],
    data: str,
    *,
    augment: bool,
    flip: bool | None,
    seed: int,
    **options: Any,
) -> TorchTask:
    """Make the task of a network that is built from an image's shape and the number of classes."""
    from torch import nn

    from offbeat.workers.tasks.convnets import Normalize
    from offbeat.workers.tasks.crop_flip import RandomCropFlip

    if flip and not augment:
        raise ConfigError("flip=true has no effect with augment=false. Remove one of the two.")
    train, test = load_images(data)
    if train.labels.min() == train.labels.max():
        raise ConfigError(f'data "{data}": all training labels are equal. Two classes are needed.')
    with generators(devices.found("cpu")) as set_seed:
        set_seed(seed)
        network = build_network(train.pixels.shape[1:], int(train.labels.max()) + 1)
    model = nn.Sequential(Normalize(*_measure_channels(train)), *network)
    augmentation = RandomCropFlip(flip=_can_flip(train) if flip is None else flip)
    task = TorchTask(
        model,
        nn.functional.cross_entropy,
        _to_dataset(train),
        test=_to_dataset(test),
        augment=augmentation if augment else None,
        seed=seed,
        **options,
    )
    task.share_initial_parameters()
    return task


def _can_flip(images: Images) -> bool:
    """Return whether a mirrored image is known to keep its class."""
    first_labels = images.labels[: len(FASHION_MNIST_FIRST_LABELS)].tolist()
    return images.pixels.shape[1] > 1 or first_labels == FASHION_MNIST_FIRST_LABELS


def _measure_channels(images: Images) -> tuple[list[float], list[float]]:
    """Return each channel's mean and standard deviation, on the scale [0, 1].

    They come from exact integer sums, so every machine builds the same model.
    """
    pixels = images.pixels
    sums = np.zeros((2, pixels.shape[1]), np.int64)
    for first in range(0, len(pixels), ROWS_PER_CHUNK):
        chunk = pixels[first : first + ROWS_PER_CHUNK].astype(np.uint16)
        sums += [part.sum(axis=(0, 2, 3), dtype=np.int64) for part in (chunk, chunk * chunk)]
    mean, mean_square = sums / pixels[:, 0].size
    std = np.sqrt(np.maximum(mean_square - mean * mean, 0))
    return (mean / 255).tolist(), np.where(std > 0, std / 255, 1.0).tolist()


def _to_dataset(images: Images) -> "TensorDataset":
    import torch
    from torch.utils.data import TensorDataset

    pixels = np.divide(images.pixels, 255, dtype=np.float32, order="C")
    return TensorDataset(torch.from_numpy(pixels), torch.from_numpy(images.labels))
