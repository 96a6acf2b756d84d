"""The networks of the ``cnn`` and ``resnet`` tasks. Importing this module imports torch."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

NORM_GROUPS = 2
RESNET_WIDTHS = (16, 32, 64)
CNN_WIDTHS = (16, 32)


class Normalize(nn.Module):
    """Standardise each channel, so that a trained model takes plain images in [0, 1].

    The constants are not buffers: they never change, so workers need not exchange or save them.
    """

    def __init__(self, mean: Sequence[float], std: Sequence[float]) -> None:
        super().__init__()
        self.mean = tuple(mean)
        self.std = tuple(std)

    def forward(self, images: Tensor) -> Tensor:
        """Map ``[B, C, H, W]`` to the same shape."""
        constants = torch.tensor([self.mean, self.std], dtype=images.dtype, device=images.device)
        mean, std = constants[:, :, None, None]
        return (images - mean) / std


class ResidualBlock(nn.Module):
    """Two 3x3 convolutions and a shortcut, which is a 1x1 convolution where the shape changes."""

    def __init__(self, inputs: int, outputs: int, stride: int, norm: str) -> None:
        super().__init__()
        self.residual = nn.Sequential(
            *_build_convolution(inputs, outputs, norm, stride=stride),
            nn.ReLU(),
            *_build_convolution(outputs, outputs, norm),
        )
        self.shortcut = nn.Sequential()
        if stride != 1 or inputs != outputs:
            self.shortcut.extend(_build_convolution(inputs, outputs, norm, stride=stride, kernel=1))

    def forward(self, features: Tensor) -> Tensor:
        """Map ``[B, inputs, H, W]`` to ``[B, outputs, H / stride, W / stride]``."""
        return torch.relu(self.residual(features) + self.shortcut(features))


def _build_convolution(
    inputs: int, outputs: int, norm: str, *, stride: int = 1, kernel: int = 3
) -> nn.Sequential:
    """Build a convolution followed by BatchNorm ("batch") or GroupNorm ("group")."""
    convolution = nn.Conv2d(inputs, outputs, kernel, stride, padding=kernel // 2, bias=False)
    if norm == "batch":
        return nn.Sequential(convolution, nn.BatchNorm2d(outputs))
    return nn.Sequential(convolution, nn.GroupNorm(NORM_GROUPS, outputs))


def build_resnet(shape: Sequence[int], classes: int, depth: int, norm: str) -> nn.Sequential:
    """Build the CIFAR ResNet of He et al. (2016), with projection shortcuts.

    Args:
        shape: Channels, height and width of an image.
        classes: Number of outputs.
        depth: 6k + 2, for k residual blocks in each of the three stages.
        norm: "batch" or "group".
    """
    width = RESNET_WIDTHS[0]
    layers = [*_build_convolution(shape[0], width, norm), nn.ReLU()]
    for stage, stage_width in enumerate(RESNET_WIDTHS):
        for block in range((depth - 2) // 6):
            stride = 2 if stage > 0 and block == 0 else 1
            layers.append(ResidualBlock(width, stage_width, stride, norm))
            width = stage_width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, classes))


def build_cnn(shape: Sequence[int], classes: int, norm: str) -> nn.Sequential:
    """Build two 3x3 convolutions of stride 2 and a linear classifier; see ``build_resnet``."""
    channels, height, width = shape
    layers: list[nn.Module] = []
    for outputs in CNN_WIDTHS:
        layers += [*_build_convolution(channels, outputs, norm, stride=2), nn.ReLU()]
        channels = outputs
        height = (height + 1) // 2
        width = (width + 1) // 2
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(channels * height * width, classes))
