"""Opens a machine's connections to its peers, and describes the state with which it joins."""

import hashlib
import json
import secrets
from collections.abc import Callable, Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

from offbeat.core.logs import log
from offbeat.core.system import retain_memory_of_threads
from offbeat.runtime.allreduce.quorum.views import BEGUN, Position
from offbeat.runtime.distributed.peers.disk.attempts import Attempt
from offbeat.runtime.distributed.peers.fleet.driven import find_emulation
from offbeat.runtime.distributed.peers.group import run_links
from offbeat.runtime.distributed.peers.island import MachineProcesses
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.thread.exchange import PeerExchange
from offbeat.runtime.distributed.peers.thread.ledger import Ledger
from offbeat.runtime.distributed.peers.thread.member import RunMember
from offbeat.runtime.distributed.peers.thread.stages import Links, StageInfo, StageLinks
from offbeat.runtime.distributed.rounds.mailbox import RoundMailbox
from offbeat.runtime.distributed.rounds.updates import Updates
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.emulation.machine_links import EmulatedLinks
from offbeat.runtime.network.links import PeerLinks
from offbeat.runtime.network.peer_sockets import PeerAddress

RESIZED = (
    "up to step %d the run had %d ranks, and it now has %d. That changes the samples of a step and "
    "the steps of an epoch, unless the script allows for it. A loop over epochs must begin at "
    "optimizer.count_epochs(loader), since run_step // len(loader) would skip or repeat some."
)
FROM_TORCHRUN = "torchrun"  # the run identifier of a checkpoint that has none
COMPARED = "optimizer", "algorithm", "local_steps", "seed", "the dtype of the parameters"
SPARE_BYTES = 2**25  # room in a message beside its values; a chunk of a state fits into it
SAVED = "model", "optimizer", "algorithm", "fragments", "register_state"  # must fit a saved state


class Start(NamedTuple):
    """The state with which a machine joins the run.

    Attributes:
        step: The step of the run at which the state was taken.
        position: The JSON that ``RunPosition.state`` returned at that step.
        digest: A hash that is equal on machines with equal states.
        is_saved: Whether the state is one that ``offbeat launch`` has saved, and not the script.
        lost: If the machine has lost its model, the progress that it had recorded before.
        is_stopped: Whether a stop has finished the run in that step.
        is_reopened: Whether a stop had finished it there, but ``--continue`` trains it on.
    """

    step: int
    position: str
    digest: bytes
    is_saved: bool
    lost: Attempt | None
    is_stopped: bool = False
    is_reopened: bool = False


def connect_machine(
    launch: LaunchSettings,
    stage: StageInfo,
    island: MachineProcesses,
    mailbox: RoundMailbox,
    updates: Updates,
    start: Start,
    may_restart: Callable[[], bool],
) -> tuple[RunMember, PeerExchange]:
    """Create a machine's ``RunMember``, and the ``PeerExchange`` that connects it."""
    # The result of a round with sparse updates has each machine's values and their indices.
    max_bytes = 2 * len(launch.names) * island.zeros.nbytes + SPARE_BYTES
    member = RunMember(launch, mailbox, updates, *_make_initial_ledger(launch, start))
    if start.lost is not None:
        member.healer.has_model, member.model_round = False, None
    emulation = find_emulation(launch)

    def open_links(wake: Callable[[], None], describe: Callable[[], dict[str, Any]]) -> StageLinks:
        if launch.kind.has_global_ranks:
            links: Links = run_links.opened[0].open_channel(wake, describe)
        elif emulation is not None:
            links = EmulatedLinks(emulation, launch.index)
        else:
            links = PeerLinks(
                list(map(PeerAddress, launch.names, launch.endpoints, strict=True)),
                launch.index,
                launch.bind,
                Path(launch.keys) if launch.keys else None,
                _describe_run(launch),
                launch.timeout_s,
                max_bytes,
                wake,
                describe,
                launch.read_endpoints,
            )
        return StageLinks(links, stage, launch.names, launch.timeout_s)

    retain_memory_of_threads()  # every round frees and allocates whole models
    is_checkpoint = bool(member.position.progress and member.has_model and not start.is_saved)
    return member, PeerExchange(
        launch,
        member,
        island.zeros,
        open_links,
        is_checkpoint=is_checkpoint,
        may_restart=may_restart,
        emulation=emulation,
    )


def _make_initial_ledger(launch: LaunchSettings, start: Start) -> tuple[Ledger, Position]:
    """Return the ledger and the position that apply if the run continues from this machine."""
    saved = json.loads(start.position)
    batches: float = start.step * launch.world_size
    # A restarted machine may load this again, and must not seem to be ahead of the others.
    run, progress = FROM_TORCHRUN if batches else secrets.token_hex(8), int(batches)
    digest = start.digest
    if start.lost is not None:
        run, progress = start.lost.run or secrets.token_hex(8), start.lost.batches
        digest = secrets.token_bytes(16)
    elif saved.get("history") is not None:
        run, saved_progress, saved_batches, size = saved["history"]
        if size == launch.world_size:
            progress, batches = saved_progress, saved_batches
        elif start.step:
            log.warning(RESIZED, start.step, size, launch.world_size)
            # An asynchronous run stops some steps ahead of its batches, and still owes those.
            batches = max(batches - (start.step * size - saved_batches), 1)
    if start.is_saved:  # also after only one round, it has trained
        progress = max(progress, BEGUN)
    if start.is_reopened:  # so it wins against the same state on a machine without --continue
        progress += 1
    starts = {name: feed["used"] for name, feed in saved["feeds"].items() if "used" in feed}
    ledger = Ledger(batches, start.step, starts)
    if start.is_stopped:
        ledger.is_stopping = ledger.is_stop_final = True
        ledger.stop_step = start.step + 1
    return ledger, Position(run, digest, progress)


def _describe_run(launch: LaunchSettings) -> str:
    settings = {
        "--run": f'"{launch.run}"',
        "machines": " ".join(launch.names),
        "nproc_per_node of the host file's machines": launch.processes,
        "--min-replicas": launch.min_replicas,
    }
    return f"offbeat {version('offbeat')}\n{join_lines(settings)}"


def describe_stage(setup: Setup, position: RunPosition) -> dict[str, str]:
    """Return the settings in which the machines of a stage must agree."""
    parameters = setup.parameters
    tensors = parameters.trainable | parameters.frozen
    shapes = repr([(name, tuple(p.shape)) for name, p in tensors.items()]).encode()
    layout = hashlib.blake2b(shapes, digest_size=4).hexdigest()
    size = sum(p.numel() for p in parameters.parameters())
    settings = {
        "model": f"{size} parameters with names and shapes {layout}",
        "register_state": sorted(position.objects),
        "fragments": setup.fragments,
        "balance": setup.is_balanced,
        **{key: setup.settings[key] for key in COMPARED},
        **({"topology": setup.settings["topology"]} if setup.is_gossip else {}),
    }
    return {key: str(value) for key, value in settings.items()}


def join_lines(settings: Mapping[str, object]) -> str:
    """Return settings as the text that peers compare."""
    return "\n".join(f"{key} = {value}" for key, value in settings.items())
