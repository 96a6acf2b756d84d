"""Random crop and horizontal flip of a batch of images. Importing this module imports torch."""

from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class RandomCropFlip:
    """The standard CIFAR augmentation, for ``TorchTask(augment=...)``.

    Each image is padded with zeros, cropped back to its size at a uniformly random offset, and
    mirrored with probability 1/2.

    Args:
        padding: Pixels added on every side before the crop.
        flip: Whether to mirror images from left to right.
    """

    padding: int = 4
    flip: bool = True

    def __call__(self, images: Tensor, generator: torch.Generator) -> Tensor:
        """Return augmented copies of ``images [B, C, H, W]``, drawing only from ``generator``."""
        count, _, height, width = images.shape
        offsets = torch.randint(
            2 * self.padding + 1, (2, count), generator=generator, device=generator.device
        )
        top, left = offsets.to(images.device)
        padded = torch.nn.functional.pad(images, [self.padding] * 4)
        windows = padded.unfold(2, height, 1).unfold(3, width, 1)  # a view: [B, C, top, left, H, W]
        crops = windows[torch.arange(count, device=images.device), :, top, left]
        if not self.flip:
            return crops
        mirrored = torch.rand(count, generator=generator, device=generator.device) < 0.5
        return torch.where(mirrored.to(images.device)[:, None, None, None], crops.flip(3), crops)
