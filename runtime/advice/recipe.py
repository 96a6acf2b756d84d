"""The commands and the code with which a user runs the advised method."""

import shlex
from collections.abc import Mapping
from pathlib import Path

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.advice.workload import Setting, Workload
from offbeat.runtime.experiment import files
from offbeat.runtime.studies.lines import Table
from offbeat.workers.schedules import SCHEDULES
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.work.optimizers.factories import find_class


def format_command(table: Table, path: Path) -> str:
    """Return the command that runs the experiment in ``path`` on real processes."""
    workers = table["fleet"]["workers"]
    file = shlex.quote(str(path))
    if isinstance(ALGORITHMS.parse(table["algorithm"]), Gossip):
        return (
            f"torchrun --nproc-per-node {workers} -m offbeat run {file} --engine torch "
            f'--fleet "{workers} real"\n'
            "# On several machines, add torchrun's --nnodes and --rdzv-endpoint."
        )
    code = [name for name in files.find_file_options(table) if name.endswith(".py")]
    options = "".join(f" --task {shlex.quote(Path(name).name)}" for name in code)
    return (
        f'offbeat serve {file} --set "fleet={workers} real" --processes {workers}\n'
        '# On several machines, replace --processes by --bind "tcp://*:5555" --keys FOLDER (see\n'
        f"# offbeat keys), and start on each: offbeat join tcp://SERVER:5555 --keys FOLDER{options}"
    )


def format_loop(workload: Workload, setting: Setting, steps: int) -> str | None:
    """Return the training loop of one rank; None for a method that needs a server."""
    if not isinstance(ALGORITHMS.parse(setting.algorithm), Gossip):
        return None
    table = workload.describe_run(setting, steps, workload.seed)
    arguments = ["model", "optimizer", repr(setting.algorithm)]
    if "topology" in table:
        arguments.append(repr(table["topology"]))
    if setting.local_steps > 1:
        arguments.append(f"local_steps={setting.local_steps}")
    lines = _format_optimizer(table["optimizer"])
    lines.append(f"optimizer = offbeat.DistributedOptimizer({', '.join(arguments)})")
    options = f"steps={steps}"
    if "scheduler" in table:
        lines += _format_scheduler(workload, table["scheduler"], steps)
        options += ", scheduler=scheduler"
    if setting.balance is not None:
        weights = "samples" if "samples" in setting.balance else "equal"
        lines += [
            "batches = offbeat.BalancedBatchSampler(loader.batch_sampler, optimizer, "
            f"weights={weights!r})",
            "loader = torch.utils.data.DataLoader(loader.dataset, batch_sampler=batches, "
            "collate_fn=loader.collate_fn)",
        ]
    size = workload.reference.resizable_batch
    comment = f"  # {size} samples of this rank, shuffled" if size else ""
    lines += [
        f"for batch in optimizer.epoch(loader, {options}):{comment}",
        "    optimizer.zero_grad()",
        "    compute_loss(model, batch).backward()",
    ]
    if workload.clip is not None:
        lines.append(f"    torch.nn.utils.clip_grad_norm_(model.parameters(), {workload.clip})")
    lines += ["    optimizer.step()", "# Evaluate and save inside `with optimizer.averaged():`."]
    return "\n".join(lines)


def _format_optimizer(table: Table) -> list[str]:
    if "groups" in table or ".py:" in table["name"]:
        return [
            "from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory",
            "trained = {name: one for name, one in model.named_parameters() if one.requires_grad}",
            f"optimizer = OptimizerFactory({table!r}).build(model, trained)",
        ]
    options = {key: tuple(one) if isinstance(one, list) else one for key, one in table.items()}
    return [f"optimizer = torch.optim.{_format_call(options, 'model.parameters()')}"]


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
    bound = f"steps_per_epoch={per_epoch}"
    if table["name"] not in SCHEDULES:
        bound += ", lr=optimizer.defaults['lr']"
    return [
        f"rates = offbeat.LRSchedule({_format_call(table)!r}).bind({bound})",
        "scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rates.factor(step))",
    ]


def _format_call(table: Mapping[str, object], *first: str) -> str:
    options = [f"{key}={value!r}" for key, value in table.items() if key != "name"]
    return f"{table['name']}({', '.join([*first, *options])})"
