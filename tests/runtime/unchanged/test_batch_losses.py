"""Which printed values are only a training batch's loss."""

from collections import deque

import pytest
import torch

from offbeat.runtime.unchanged.batch_losses import BatchLosses
from offbeat.runtime.unchanged.patch import _scale_loss

LOSSES = torch.rand(8, 3, generator=torch.Generator().manual_seed(0)) + 1  # by step and batch


def list_names(printed, digits=4, scale=1.0, is_early=False):
    watch = BatchLosses()
    for step, losses in enumerate(LOSSES):
        for index, loss in enumerate(losses):
            if is_early and index == 2:
                watch.add_value("loss", round(float(printed(step)), digits))
            scaler = torch.amp.GradScaler("cpu", scale, enabled=scale != 1)
            share = loss.clone().requires_grad_() / 3
            watch.add_backward([_scale_loss(torch.amp.GradScaler.scale, scaler, share)], step)
        if not is_early:
            watch.add_value("loss", round(float(printed(step)), digits))
    return watch.names


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("scale", [1.0, 1000.0, 65536.0])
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
    [
        lambda step: LOSSES[: step + 1].mean(),
        lambda step: 1.5 - step / 100,
        lambda step: 0,
        lambda step: LOSSES[step, 2] * 2,
    ],
    ids=["running mean", "held out", "zero", "twice the loss"],
)
def test_other_values_are_not(printed):
    assert list_names(printed) == []


@pytest.mark.parametrize("divisor", [1, 3], ids=["sum", "mean"])
@pytest.mark.parametrize("sent_share", [1, 1 / 3], ids=["whole", "divided first"])
@pytest.mark.parametrize("is_loss", [True, False])
def test_a_steps_loss_over_three_ranks_is_recognised(divisor, sent_share, is_loss):
    exchanged = deque(maxlen=2)
    watch = BatchLosses(exchanged)
    for step, losses in enumerate(LOSSES):  # here by step and rank
        watch.add_backward([losses[0]], step)
        values = losses if is_loss else losses.sqrt()
        exchanged.append([torch.tensor([32.0, value * sent_share]) for value in values])
        exchanged.append([torch.tensor(7)] * 3)
        watch.add_value("loss", round(float(values.sum() / divisor), 4))
    assert watch.names == (["loss"] if is_loss else [])
