"""The commands and the code with which a user runs the advised method."""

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


def make_relative(text: str, reads: Reads) -> str:
    """Shorten a path inside the working directory, so that a copy of that runs elsewhere."""
    prefix, path = reads.parts(text)
    if Path(path).is_relative_to(Path.cwd()):
        return f"{prefix}{Path(path).relative_to(Path.cwd())}"
    return text


def format_command(path: Path, fleet: Fleet, device: str | None) -> str:
    """Return the command that runs the gossip experiment in ``path`` on real processes.

    ``device`` is the kind that they compute on; None for a task that has no choice.
    """
    workers = fleet.workers
    file = shlex.quote(make_relative(str(path), Reads()))
    has_gpus = device not in (None, "cpu")
    ranks, comment = _format_ranks(fleet)
    engine = f'"torch(device={device})"' if has_gpus else "torch"
    command = f'torchrun {ranks} -m offbeat run {file} --engine {engine} --fleet "{workers} real"'
    if device == "cpu":
        comment += "\n# This trains on CPUs. For GPUs, pass --device cuda to advise."
    return f"{command}\n{comment}"


def format_loop_command(fleet: Fleet) -> str:
    """Return the command of the user's script, for advice that only a training loop can follow."""
    ranks, comment = _format_ranks(fleet)
    return (
        f"torchrun {ranks} train.py\n# train.py is your script, with the advised loop.\n{comment}"
    )


def _format_ranks(fleet: Fleet) -> tuple[str, str]:
    """Return torchrun's options for a fleet, and a comment on them."""
    machines = count_machines(fleet)
    ranks = f"--nproc-per-node {fleet.workers // machines}"
    if machines == 1:
        return ranks, "# On several machines, add torchrun's --nnodes and --rdzv-endpoint."
    ranks += f' --nnodes {machines} --rdzv-backend c10d --rdzv-endpoint "${{MASTER_ADDR:?}}"'
    return ranks, "# Run it on each machine, with the first one's address in MASTER_ADDR."


def format_loop(workload: Workload, setting: Setting, steps: int, replicas: int = 0) -> str:
    """Return the training loop of one rank.

    With ``replicas``, the model is sharded within each of that many groups of ranks.
    """
    method = ALGORITHMS.parse(setting.algorithm)
    table = workload.describe_run(setting, steps, workload.seed, is_script=True)
    arguments = ["model", "optimizer", repr(table["algorithm"])]
    if "topology" in table:
        arguments.append(repr(files.rewrite_paths(table, make_relative)["topology"]))
    if setting.local_steps > 1:
        arguments.append(f"local_steps={setting.local_steps}")
    if setting.balance == DIVIDED:
        arguments.append(f"balance={DIVIDED!r}")
    lines = _format_sharding(replicas, workload.fleet.workers) if replicas else []
    accumulate = workload.count_micro_batches(setting)
    if accumulate > 1:
        lines.insert(0, "from contextlib import nullcontext")
    lines += _format_optimizer(table["optimizer"], setting.rate)
    lines.append(f"optimizer = offbeat.DistributedOptimizer({', '.join(arguments)})")
    if "scheduler" in table:
        lines += _format_scheduler(workload, table["scheduler"], steps)
    lines += _format_loader(workload, setting, accumulate)
    lines.append(f"for step in range(optimizer.run_step, {steps}):")
    lines += _format_backward(accumulate)
    if workload.clip is not None and not has_gradient_rounds(method):
        lines.append(f"        torch.nn.utils.clip_grad_norm_(model.parameters(), {workload.clip})")
    lines.append("        optimizer.step()")
    if "scheduler" in table:
        lines.append("    scheduler.step()")
    return "\n".join([*lines, "optimizer.close()  # leaves the ranks' mean in the model"])


def _format_sharding(replicas: int, workers: int) -> list[str]:
    shape = replicas, workers // replicas
    return [
        "from torch.distributed.device_mesh import init_device_mesh",
        "from torch.distributed.fsdp import fully_shard",
        f"mesh = init_device_mesh(device.type, {shape}, mesh_dim_names=('replica', 'shard'))",
        "fully_shard(model, mesh=mesh['shard'])",
    ]


def _format_optimizer(table: Table, rate: float) -> list[str]:
    if "groups" in table or ":" in table["name"]:
        scaling = ["for group in optimizer.param_groups:", f"    group['lr'] *= {rate}"]
        return ["# Create your optimizer as before.", *(scaling if rate != 1 else [])]
    options = {key: tuple(one) if isinstance(one, list) else one for key, one in table.items()}
    return [f"optimizer = torch.optim.{_format_call(options, 'model.parameters()')}"]


def _format_loader(workload: Workload, setting: Setting, accumulate: int) -> list[str]:
    size = getattr(workload.reference.task, "batch", None) if workload.has_model else None
    size = "len(data)" if size == "full" else size or "batch_size"
    if (parts := accumulate // workload.accumulate) > 1:
        size = f"{size} // {parts}"
    has_sampler = setting.balance not in (None, DIVIDED)
    if size == "len(data)" or not workload.has_shuffled_data:
        lines = [f"loader = DataLoader(data, {size}, shuffle=True)  # this rank's own data"]
    elif not has_sampler:
        return [
            f"loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, {size}))"
        ]
    else:
        lines = [f"loader = DataLoader(data, {size}, sampler=DistributedSampler(data))"]
    if has_sampler:
        assert setting.balance is not None
        options = "weights='samples'" if "samples" in setting.balance else "weights='equal'"
        options += f", batches_per_step={accumulate}" if accumulate > 1 else ""
        lines += [
            f"batches = offbeat.BalancedBatchSampler(loader.batch_sampler, optimizer, {options})",
            "loader = DataLoader(data, batch_sampler=batches)",
        ]
    return lines


def _format_backward(accumulate: int) -> list[str]:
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
    from torch.optim import lr_scheduler

    table = dict(table)
    per_epoch = None
    if table.get("unit") == "epochs":
        gradients = guarded(workload.reference.task).gradients_per_epoch
        assert gradients is not None
        per_epoch = float(gradients) / workload.fleet.workers
    else:
        table.pop("unit", None)
    if table["name"] not in SCHEDULES and per_epoch is None:
        kind = find_class(lr_scheduler, lr_scheduler.LRScheduler, table["name"], "scheduler")
        call = _format_call(table | {"name": kind.__name__}, "optimizer")
        return [f"scheduler = torch.optim.lr_scheduler.{call}"]
    if table["name"] == "cosine":
        table.setdefault("total", steps / per_epoch if per_epoch else steps)
        if per_epoch is None and table["total"] == steps > table.get("warmup", 0):
            return _format_cosine(table)
    bound = f"steps_per_epoch={per_epoch}"
    if table["name"] not in SCHEDULES:
        bound += ", lr=optimizer.defaults['lr']"
    return [
        f"rates = offbeat.LRSchedule({_format_call(table)!r}).bind({bound})",
        "scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rates.factor(step))",
    ]


def _format_cosine(table: Table) -> list[str]:
    warmup, final, scale = table.get("warmup", 0), table.get("final", 0), table.get("scale", 1)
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


def _format_call(table: Mapping[str, object], *first: str) -> str:
    options = [f"{key}={value!r}" for key, value in table.items() if key != "name"]
    return f"{table['name']}({', '.join([*first, *options])})"
