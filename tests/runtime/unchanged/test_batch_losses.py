"""Which printed values are only a training batch's loss."""

import pytest
import torch

from offbeat.runtime.unchanged.batch_losses import BatchLosses

LOSSES = torch.rand(8, 3, generator=torch.Generator().manual_seed(0)) + 1  # by step and batch


def list_names(printed, digits=4, scale=1.0, is_early=False):
    watch = BatchLosses()
    for step, losses in enumerate(LOSSES):
        for index, loss in enumerate(losses):
            if is_early and index == 2:
                watch.add_value("loss", round(float(printed(step)), digits))
            watch.add_backward([loss * scale / 3], step)
        if not is_early:
            watch.add_value("loss", round(float(printed(step)), digits))
    return watch.names


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("scale", [1.0, 65536.0])
@pytest.mark.parametrize("digits", [2, 4, 16])
@pytest.mark.parametrize(
    "printed",
    [
        lambda step: LOSSES[step, 2],
        lambda step: LOSSES[step, 2] / 3,
        lambda step: LOSSES[step].mean(),
    ],
    ids=["last batch", "its share", "step"],
)
def test_a_steps_loss_is_recognised(printed, digits, scale, is_early):
    assert list_names(printed, digits, scale, is_early) == ["loss"]


@pytest.mark.parametrize(
    "printed",
    [lambda step: LOSSES[: step + 1].mean(), lambda step: 1.5 - step / 100, lambda step: 0],
    ids=["running mean", "held out", "zero"],
)
def test_other_values_are_not(printed):
    assert list_names(printed) == []
