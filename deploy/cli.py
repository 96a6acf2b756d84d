"""`offbeat deploy` and `offbeat doctor`."""

import shlex
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from offbeat.core.errors import ConfigError
from offbeat.core.logs import at_terminal
from offbeat.deploy import render
from offbeat.deploy.plan import SHIPPED, Deployment, image, plan, word
from offbeat.runtime.engines.zmq.hosts import PORT, read_hosts

__all__ = ["compose", "doctor", "kuberay", "kubernetes", "slurm", "ssh", "systemd"]

deploy = typer.Typer(help="Write files that bring a run to other machines.", no_args_is_help=True)
WIDE = 140  # characters a line, where no terminal says
console = Console(width=None if at_terminal() else WIDE, highlight=False, markup=False, emoji=False)

File = Annotated[Path, typer.Argument(metavar="EXPERIMENT.toml", help="An experiment of one run.")]
Out = Annotated[Path | None, typer.Option(help="The folder to write (else NAME-RECIPE).")]
Overwrite = Annotated[bool, typer.Option("--overwrite", help="Replace files that are there.")]
Run = Annotated[str | None, typer.Option("--name", help="Of the run (else the file's).")]
Count = Annotated[
    int | None, typer.Option("--nodes", help="Workers, or peers (else as many as it has).")
]
Machines = Annotated[Path, typer.Option("--nodes", metavar="HOSTS.toml", help="A host file.")]
Device = Annotated[str, typer.Option(help="cpu, or cuda: one GPU a node.")]
Port = Annotated[int, typer.Option(min=1, max=65535, help="Of the server, or of each peer.")]
Program = Annotated[str, typer.Option(help="The offbeat program there, a name or a path.")]
Image = Annotated[
    str, typer.Option("--image", help="Of the containers; there is a Dockerfile for it.")
]
Cpus = Annotated[float, typer.Option(help="Of each pod; else as the run may need.")]
Memory = Annotated[str, typer.Option(help="Of each pod; else as the run may need.")]
Storage = Annotated[str, typer.Option(help="For the run's folder.")]
IMAGE = "offbeat:latest"
IN_CONTAINERS: dict[str, Any] = {"experiment": "/config/experiment.toml", "place": f"/{SHIPPED}"}
PUSHED = "docker build --target offbeat-{device} --tag {image} . && docker push {image}"
NEXT = {  # what its user does then, in the folder of a recipe
    "slurm": "sbatch offbeat.sbatch",
    "systemd": "./keys.sh && ./push.sh",
    "compose": "./prepare.sh && docker compose build && docker compose up",
    "kubernetes": f"{PUSHED} && ./apply.sh",
    "kuberay": f"{PUSHED} && kubectl apply -f rayjob.yaml",
    "ssh": "./launch.sh keys && ./launch.sh push && ./launch.sh start",
}
COLOURS = {"good": "green", "note": "yellow", "wrong": "bold red"}


@deploy.command()
def slurm(
    file: File,
    nodes: Count = None,
    per_machine: Annotated[int, typer.Option(help="Tasks on one machine.")] = 1,
    cpus: Annotated[int, typer.Option(min=1, help="Of each task.")] = 1,
    time: Annotated[str, typer.Option(help="Limit of the job; it is queued again.")] = "1-00:00:00",
    partition: Annotated[str | None, typer.Option(help="Of the cluster.")] = None,
    device: Device = "cpu",
    offbeat: Program = "offbeat",
    name: Run = None,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """A job script: the server on the first machine, keys made anew, queued again at its limit."""
    site = plan(file, nodes=nodes, run=name, device=device, offbeat=offbeat)
    files = render.slurm(site, per_machine=per_machine, cpus=cpus, time=time, partition=partition)
    _write(site, "slurm", files, out, overwrite)


@deploy.command()
def systemd(
    file: File,
    nodes: Machines,
    user: Annotated[str, typer.Option(help="As whom nodes run.")] = "offbeat",
    offbeat: Program = "/opt/offbeat/bin/offbeat",
    name: Run = None,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """Units: a server, and workers or peers as instances; restarted, and locked in."""
    place = f"/etc/offbeat/{{run}}/{SHIPPED}"
    site = plan(file, nodes=read_hosts(nodes), run=name, offbeat=offbeat, place=place)
    files = render.systemd(site, user=user)
    _write(site, "systemd", files, out, overwrite)


@deploy.command()
def compose(
    file: File,
    nodes: Count = None,
    image_: Image = IMAGE,
    device: Device = "cpu",
    port: Port = PORT,
    name: Run = None,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """Containers of one machine: Compose file, Dockerfile, keys as secrets."""
    site = plan(file, nodes=nodes, run=name, device=device, port=port, **IN_CONTAINERS)
    files = render.compose(site, image=image(image_))
    _write(site, "compose", files, out, overwrite)


@deploy.command()
def kubernetes(
    file: File,
    nodes: Count = None,
    image_: Image = IMAGE,
    cpus: Cpus = 1,
    memory: Memory = "",
    storage: Storage = "10Gi",
    device: Device = "cpu",
    port: Port = PORT,
    name: Run = None,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """Stateful sets, headless service, disruption budgets, probes; keys as secrets."""
    prefix = "{run}-worker-", "{run}-peer-"
    given: dict[str, Any] = {
        "nodes": nodes,
        "run": name,
        "prefix": prefix,
        "device": device,
        "port": port,
    }
    site = plan(file, **given, **IN_CONTAINERS)
    files = render.kubernetes(site, image=image(image_), cpus=cpus, memory=memory, storage=storage)
    _write(site, "kubernetes", files, out, overwrite, image_)


@deploy.command()
def kuberay(
    file: File,
    nodes: Count = None,
    image_: Image = IMAGE,
    cpus: Cpus = 1,
    memory: Memory = "",
    storage: Storage = "10Gi",
    device: Device = "cpu",
    name: Run = None,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """A RayJob, for engine = "ray"."""
    site = plan(file, nodes=nodes, run=name, engine="ray", device=device, **IN_CONTAINERS)
    files = render.kuberay(site, image=image(image_), cpus=cpus, memory=memory, storage=storage)
    _write(site, "kuberay", files, out, overwrite, image_)


@deploy.command()
def ssh(
    file: File,
    nodes: Machines,
    folder: Annotated[
        str | None, typer.Option("--dir", help="There (else offbeat-NAME in the home folder).")
    ] = None,
    offbeat: Program = "offbeat",
    name: Run = None,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """A launcher over a host file: keys, push, start, stop, status, logs."""
    there = "offbeat-{run}" if folder is None else word(folder, "--dir")
    place = f"{there if there[0] in '/~' else '~/' + there}/{SHIPPED}"
    site = plan(file, nodes=read_hosts(nodes), run=name, offbeat=offbeat, place=place)
    files = render.ssh(site, folder=there.format(run=site.name))
    _write(site, "ssh", files, out, overwrite)


def doctor(
    file: Annotated[Path, typer.Argument(metavar="HOSTS.toml", help="A host file.")],
    experiment: Annotated[
        Path | None, typer.Option(help="Of the run; with --from-all, in --dir on every host, too.")
    ] = None,
    keys: Annotated[
        Path | None,
        typer.Option(help="A folder of keys, or of such, one a node; with --from-all, in --dir."),
    ] = None,
    host: Annotated[str | None, typer.Option(help="Which of the hosts this machine is.")] = None,
    from_all: Annotated[
        bool, typer.Option("--from-all", help="Look from every host, over ssh; the run must rest.")
    ] = False,
    folder: Annotated[str, typer.Option("--dir", help="Of the run, on every host.")] = ".",
    offbeat: Program = "offbeat",
    json_: Annotated[bool, typer.Option("--json", help="One line of JSON, for programs.")] = False,
    listen: Annotated[
        bool, typer.Option("--listen", help="Listen for the doctors of other hosts.", hidden=True)
    ] = False,
) -> None:
    """Say what stands in the way of a run on these machines, and what to mend; 2 if something."""
    from offbeat.deploy import doctor as office
    from offbeat.deploy import everywhere

    hosts = read_hosts(file)
    if experiment is not None and office.is_gossip(experiment):
        hosts = hosts._replace(server=None)
    if from_all:
        notes = everywhere.everywhere(
            hosts,
            offbeat=word(offbeat, "--offbeat"),
            folder=word(folder, "--dir"),
            keys=None if keys is None else word(str(keys), "--keys"),
            experiment=None if experiment is None else word(str(experiment), "--experiment"),
        )
    else:
        here = office.this_host(hosts, host)
        if json_ or listen:
            if here is None:
                raise ConfigError("this machine is none of the hosts, or several; give --host NAME")
            if listen:
                return everywhere.listen(hosts, here)
            return print(everywhere.report(hosts, here, keys, experiment))
        notes = office.look(hosts, here, keys=keys, experiment=experiment)
    table = Table(box=None, header_style="bold", pad_edge=False)
    for title in ("from", "check", "", "found", "mend"):
        table.add_column(title, overflow="fold")
    for one in notes:
        table.add_row(one.host, one.check, Text(one.state, COLOURS[one.state]), one.said, one.mend)
    console.print(table)
    wrong = sum(one.state == "wrong" for one in notes)
    console.print(f"{wrong} of {len(notes)} checks found something wrong")
    if wrong:
        raise typer.Exit(ConfigError.exit_code)


def _write(
    site: Deployment,
    recipe: str,
    files: render.Files,
    out: Path | None,
    overwrite: bool,
    image: str = IMAGE,
) -> None:
    folder = out or Path(f"{site.name}-{recipe}")
    files = {**files, **site.files}
    render.write(files, folder, overwrite=overwrite)
    for note in site.notes:
        console.print(f"note: {note}", soft_wrap=True)
    if any(Path(path).parts[0] == "wheels" for path in files):
        console.print(
            "note: unless an index of yours has it, give the image its offbeat: pip wheel "
            f"--no-deps --wheel-dir {shlex.quote(str(folder / 'wheels'))} PATH-OF-OFFBEAT",
            soft_wrap=True,
        )
    if PUSHED in NEXT[recipe] and "/" not in image:
        console.print("note: to push the image, say where: --image REGISTRY/offbeat:TAG")
    console.print(f"{site.about}: {len(files)} files in {folder}", soft_wrap=True)
    then = NEXT[recipe].format(device=site.device, image=image)
    if not site.keyed:
        then = then.partition(" && ")[2]  # who may write to the mailbox takes part
    if site.relay:
        port = site.through.rpartition(":")[2]
        console.print(
            f"note: at {site.through}, with the folder keys/relay that the next step makes: "
            f'offbeat relay --bind "tcp://*:{port}" --keys keys/relay',
            soft_wrap=True,
        )
    console.print(f"next: cd {shlex.quote(str(folder))} && {then}", soft_wrap=True)
