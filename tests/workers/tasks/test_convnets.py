"""The networks and the augmentation of the image tasks."""

import pytest
import torch

from offbeat.workers.tasks.convnets import build_cnn, build_resnet
from offbeat.workers.tasks.crop_flip import RandomCropFlip


@pytest.mark.parametrize("norm", ["batch", "group"])
@pytest.mark.parametrize(
    ("shape", "depth", "parameters"), [((1, 28, 28), 8, 77_754), ((3, 32, 32), 20, 272_474)]
)
def test_resnet_parameter_counts(shape, depth, parameters, norm):
    model = build_resnet(shape, 10, depth, norm)
    assert sum(parameter.numel() for parameter in model.parameters()) == parameters
    assert bool(list(model.buffers())) == (norm == "batch")


@pytest.mark.parametrize("shape", [(1, 28, 28), (3, 9, 14)])
def test_channels_last_gives_the_same_outputs(shape):
    images = torch.rand(4, *shape)
    for model in (build_cnn(shape, 5, "batch"), build_resnet(shape, 5, 8, "group")):
        expected = model(images)
        assert expected.shape == (4, 5)
        model.to(memory_format=torch.channels_last)
        outputs = model(images.contiguous(memory_format=torch.channels_last))
        torch.testing.assert_close(outputs, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("flip", [False, True])
def test_every_crop_occurs_and_nothing_else(flip):
    image = torch.arange(1.0, 2 * 6 * 7 + 1).reshape(2, 6, 7)
    padded = torch.zeros(2, 14, 15)
    padded[:, 4:-4, 4:-4] = image
    crops = [padded[:, top : top + 6, left : left + 7] for top in range(9) for left in range(9)]
    crops += [crop.flip(2) for crop in crops] if flip else []
    augmented = RandomCropFlip(flip=flip)(
        image.repeat(3000, 1, 1, 1), torch.Generator().manual_seed(0)
    )
    assert torch.equal(augmented.unique(dim=0), torch.stack(crops).unique(dim=0))


def test_augmentation_uses_only_its_generator_and_keeps_its_input():
    images = torch.rand(8, 3, 8, 8)
    original = images.clone()
    state = torch.get_rng_state()
    first, again, other = (
        RandomCropFlip()(images, torch.Generator().manual_seed(seed)) for seed in (1, 1, 2)
    )
    assert torch.equal(first, again)
    assert not torch.equal(first, other)
    assert torch.equal(images, original)
    assert torch.equal(torch.get_rng_state(), state)
