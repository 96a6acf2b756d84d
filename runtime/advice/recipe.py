"""Writes the shell command and the Python code with which a user runs the advised method.

``format_command`` runs the experiment file that ``advise`` has written. ``format_loop`` returns the
same job as lines for the user's own script, which defines ``model``, ``data`` and ``compute_loss``:

    optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
    optimizer = offbeat.DistributedOptimizer(model, optimizer, 'allreduce')
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 32))
    for step in range(optimizer.run_step, 1024):
        for batch in optimizer.batches(loader):
            ...

Each private function below returns the lines of one part of that code.
"""

import shlex
from collections.abc import Mapping
from pathlib import Path

from offbeat.algorithms.base import ALGORITHMS
from offbeat.core.registry import Reads
from offbeat.runtime.advice.cluster import count_machines
from offbeat.runtime.advice.workload import DIVIDED, Setting, Workload
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.training import has_gradient_rounds
from offbeat.runtime.studies.lines import Table
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.schedules import SCHEDULES
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.work.optimizers.factories import find_class

WHOLE_DATA = "len(data)"  # the batch size of a task with ``batch="full"``


# -- Commands ------------------------------------------------------------------------------------


def make_relative(text: str, reads: Reads) -> str:
    """Make a path in the working directory relative, so that it also works in a copy of it."""
    prefix, path = reads.parts(text)
    if Path(path).is_relative_to(Path.cwd()):
        return f"{prefix}{Path(path).relative_to(Path.cwd())}"
    return text


def format_command(path: Path, fleet: Fleet, device: str | None) -> str:
    """Return the command that runs the gossip experiment in ``path`` on real processes.

    ``device`` is their kind of device, such as "cuda"; None for a NumPy task.
    """
    workers = fleet.workers
    file = shlex.quote(make_relative(str(path), Reads()))
    has_gpus = device not in (None, "cpu")
    ranks, comment = _format_torchrun_options(fleet)
    engine = f'"torch(device={device})"' if has_gpus else "torch"
    command = f'torchrun {ranks} -m offbeat run {file} --engine {engine} --fleet "{workers} real"'
    if device == "cpu":
        comment += "\n# This trains on CPUs. For GPUs, pass --device cuda to advise."
    return f"{command}\n{comment}"


def format_loop_command(fleet: Fleet) -> str:
    """Return the command of the user's script, for advice that only a training loop can follow."""
    ranks, comment = _format_torchrun_options(fleet)
    return (
        f"torchrun {ranks} train.py\n# train.py is your script, with the advised loop.\n{comment}"
    )


def _format_torchrun_options(fleet: Fleet) -> tuple[str, str]:
    """Return torchrun's options for a fleet, and a comment on them."""
    machines = count_machines(fleet)
    ranks = f"--nproc-per-node {fleet.workers // machines}"
    if machines == 1:
        return ranks, "# On several machines, add torchrun's --nnodes and --rdzv-endpoint."
    ranks += f' --nnodes {machines} --rdzv-backend c10d --rdzv-endpoint "${{MASTER_ADDR:?}}"'
    return ranks, "# Run it on each machine, with the first one's address in MASTER_ADDR."


# -- The training loop ---------------------------------------------------------------------------


def format_loop(workload: Workload, setting: Setting, steps: int, replicas: int = 0) -> str:
    """Return the code with which one rank trains.

    Args:
        workload: The user's task, optimiser, schedule and fleet.
        setting: The advised method.
        steps: The length of the run.
        replicas: If not 0, the ranks form this many groups, and each group shards the model.
    """
    run = workload.describe_run(setting, steps, workload.seed, is_script=True)
    accumulate = workload.count_micro_batches(setting)
    clips_itself = has_gradient_rounds(ALGORITHMS.parse(setting.algorithm))  # by max_grad_norm

    lines = []
    if accumulate > 1:
        lines.append("from contextlib import nullcontext")
    if replicas:
        lines += _format_sharding(replicas, workload.fleet.workers)
    lines += _format_optimizer(run["optimizer"], setting.rate)
    lines.append(_format_wrapper(run, setting))
    if "scheduler" in run:
        lines += _format_scheduler(workload, run["scheduler"], steps)
    lines += _format_loader(workload, setting, accumulate)

    lines.append(f"for step in range(optimizer.run_step, {steps}):")
    lines += _format_backward(accumulate)
    if workload.clip is not None and not clips_itself:
        lines.append(f"        torch.nn.utils.clip_grad_norm_(model.parameters(), {workload.clip})")
    lines.append("        optimizer.step()")
    if "scheduler" in run:
        lines.append("    scheduler.step()")
    lines.append("optimizer.close()  # leaves the ranks' mean in the model")
    return "\n".join(lines)


def _format_sharding(replicas: int, workers: int) -> list[str]:
    shape = replicas, workers // replicas
    return [
        "from torch.distributed.device_mesh import init_device_mesh",
        "from torch.distributed.fsdp import fully_shard",
        f"mesh = init_device_mesh(device.type, {shape}, mesh_dim_names=('replica', 'shard'))",
        "fully_shard(model, mesh=mesh['shard'])",
    ]


def _format_optimizer(table: Table, rate_factor: float) -> list[str]:
    """Create a plain optimiser, whose ``table`` has the advised rate; or scale the user's own."""
    is_custom = "groups" in table or ":" in table["name"]  # as in "mine.py:make_optimizer"
    if is_custom:
        lines = ["# Create your optimizer as before."]
        if rate_factor != 1:
            lines += ["for group in optimizer.param_groups:", f"    group['lr'] *= {rate_factor}"]
        return lines
    # TOML has only lists, where torch expects tuples such as ``betas``.
    options = {
        key: tuple(value) if isinstance(value, list) else value for key, value in table.items()
    }
    return [f"optimizer = torch.optim.{_format_call(options, 'model.parameters()')}"]


def _format_wrapper(run: Table, setting: Setting) -> str:
    arguments = ["model", "optimizer", repr(run["algorithm"])]
    if "topology" in run:
        arguments.append(repr(files.rewrite_paths(run, make_relative)["topology"]))
    if setting.local_steps > 1:
        arguments.append(f"local_steps={setting.local_steps}")
    if setting.balance == DIVIDED:
        arguments.append(f"balance={DIVIDED!r}")
    return f"optimizer = offbeat.DistributedOptimizer({', '.join(arguments)})"


def _format_loader(workload: Workload, setting: Setting, accumulate: int) -> list[str]:
    """Create the loader. Ranks share the data if it is shuffled, and else each has its own."""
    size = _format_batch_size(workload, accumulate)
    # Any rule of ``balance`` but micro-batches shortens the batches of slow ranks.
    shortening_rule = None if setting.balance == DIVIDED else setting.balance

    if size == WHOLE_DATA or not workload.has_shuffled_data:
        loader = f"DataLoader(data, {size}, shuffle=True)  # this rank's own data"
    elif shortening_rule is None:
        loader = f"DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, {size}))"
    else:
        loader = f"DataLoader(data, {size}, sampler=DistributedSampler(data))"
    lines = [f"loader = {loader}"]

    if shortening_rule is not None:
        options = "weights='samples'" if "samples" in shortening_rule else "weights='equal'"
        if accumulate > 1:
            options += f", batches_per_step={accumulate}"
        lines += [
            f"batches = offbeat.BalancedBatchSampler(loader.batch_sampler, optimizer, {options})",
            "loader = DataLoader(data, batch_sampler=batches)",
        ]
    return lines


def _format_batch_size(workload: Workload, accumulate: int) -> str:
    """Return an expression for the size of a micro-batch, if a step has ``accumulate`` of them."""
    batch = getattr(workload.reference.task, "batch", None) if workload.has_model else None
    if batch == "full":
        size = WHOLE_DATA
    elif batch:
        size = str(batch)
    else:
        size = "batch_size"  # the user's own variable
    parts = accumulate // workload.accumulate  # into which the advice splits the user's batch
    return f"{size} // {parts}" if parts > 1 else size


def _format_backward(accumulate: int) -> list[str]:
    """Begin the inner loop, up to the backward pass of its last micro-batch."""
    if accumulate == 1:
        return [
            "    for batch in optimizer.batches(loader):",
            "        optimizer.zero_grad()",
            "        compute_loss(model, batch).backward()",
        ]
    has_more = "index < len(micro_batches) - 1"
    return [
        f"    for micro_batches in optimizer.batches(loader, accumulate={accumulate}):",
        "        optimizer.zero_grad()",
        "        for index, batch in enumerate(micro_batches):",
        f"            with optimizer.no_sync() if {has_more} else nullcontext():",
        f"                (compute_loss(model, batch) / {accumulate}).backward()",
    ]


def _format_scheduler(workload: Workload, table: Table, steps: int) -> list[str]:
    """Create a scheduler that steps once per step of the run, by plain PyTorch if possible."""
    from torch.optim import lr_scheduler

    table = dict(table)
    is_builtin = table["name"] in SCHEDULES
    steps_per_epoch = None  # if the schedule counts steps
    if table.get("unit") == "epochs":
        gradients = guarded(workload.reference.task).gradients_per_epoch
        assert gradients is not None
        steps_per_epoch = float(gradients) / workload.fleet.workers
    else:
        table.pop("unit", None)

    if not is_builtin and steps_per_epoch is None:
        kind = find_class(lr_scheduler, lr_scheduler.LRScheduler, table["name"], "scheduler")
        call = _format_call(table | {"name": kind.__name__}, "optimizer")
        return [f"scheduler = torch.optim.lr_scheduler.{call}"]

    if table["name"] == "cosine":
        table.setdefault("total", steps / steps_per_epoch if steps_per_epoch else steps)
        ends_with_run = steps_per_epoch is None and table["total"] == steps
        if ends_with_run and steps > table.get("warmup", 0):
            return _format_cosine(table)

    arguments = f"steps_per_epoch={steps_per_epoch}"
    if not is_builtin:
        arguments += ", lr=optimizer.defaults['lr']"
    return [
        f"rates = offbeat.LRSchedule({_format_call(table)!r}).bind({arguments})",
        "scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rates.factor(step))",
    ]


def _format_cosine(table: Table) -> list[str]:
    """Write the built-in cosine schedule as a formula, without the terms that have no effect."""
    warmup = table.get("warmup", 0)
    final = table.get("final", 0)
    scale = table.get("scale", 1)
    position = f"max(0, step - {warmup:.9g})" if warmup else "step"
    factor = f"(1 + math.cos(math.pi * {position} / {table['total'] - warmup:.9g})) / 2"
    if final:
        factor = f"({final} + {1 - final:.9g} * {factor})"
    if warmup:
        factor = f"min(1, (step + 1) / {warmup:.9g}) * {factor}"
    if scale != 1:
        factor = f"{scale} * {factor}"
    return [
        f"rate = lambda step: {factor}",
        "scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)",
    ]


def _format_call(table: Mapping[str, object], *positional: str) -> str:
    """Return ``name(positional, key=value, ...)`` for a table with a "name" and options."""
    options = [f"{key}={value!r}" for key, value in table.items() if key != "name"]
    return f"{table['name']}({', '.join([*positional, *options])})"
