"""Warns at its first step if a script under ``offbeat launch`` has no DistributedOptimizer."""

import logging

from torch.optim.optimizer import register_optimizer_step_post_hook

from offbeat.runtime.distributed.place import before_wrapping

log = logging.getLogger("offbeat")

ADVICE = """\
offbeat: the script has taken an optimiser step without a DistributedOptimizer, so every machine \
trains alone. To train together, change these lines:
  - model = DistributedDataParallel(model)
  - loader = DataLoader(data, batch_size, sampler=DistributedSampler(data))
  - for batch in loader:
  + optimizer = offbeat.DistributedOptimizer(model, optimizer, "allreduce")
  + loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, batch_size))
  + for batch in optimizer.epoch(loader):
and call optimizer.close() after the loop. If this step only prepares the training, ignore this."""


def warn_if_unported() -> None:
    """Watch the steps of all torch optimisers, until the script wraps one."""
    has_warned = False

    def warn(*arguments: object) -> None:
        nonlocal has_warned
        if not has_warned:
            log.warning("%s", ADVICE)
        has_warned = True

    before_wrapping.append(register_optimizer_step_post_hook(warn).remove)
