"""Runs a script on one machine, so that ``offbeat calibrate`` learns its time for a batch.

The script sees the rank and the world size of the real run, but takes only local steps. So no time
includes a transfer or a wait for a straggler, and a large model needs no fast link. A ported script
runs alone. An unchanged one stays connected to the other machines, for its own collectives.

In a race of ``offbeat advise --hosts``, all machines train together with their method instead.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from types import FrameType

from msgspec.structs import replace

from offbeat.runtime.distributed.peers.fleet.timed import (
    DONE,
    ENDED_CODE,
    READY,
    get_marker,
    kill_descendants,
)
from offbeat.runtime.distributed.peers.launch_settings import (
    NO_BALANCE,
    LaunchSettings,
    TimingSettings,
)
from offbeat.runtime.launch.supervisor import INTERRUPTED, Supervisor
from offbeat.runtime.launch.write_guard import remove_made_folders
from offbeat.runtime.network.hosts import Hosts

LOCAL_METHOD = "async-diloco"  # between its rounds, a step is that of the script's optimiser
LOCAL_STEPS = 720_720  # so that no round ends; up to 16 fragments divide it
HANG_TIMEOUT_S = 3600.0  # a first batch may compile the model


class TimingSupervisor(Supervisor):
    """Runs a script once. When it is stopped, the script gets no time to save anything."""

    def _run_until_done(self, scratch: Path) -> int:
        os.environ["TMPDIR"] = str(scratch)  # so that the script's temporary files are removed too
        code = self._run_once(0)
        remove_made_folders(Path(self._launch.folder).parent)
        if self._is_stopping:
            return INTERRUPTED
        if code in (0, ENDED_CODE):
            return 0
        return 1 if self._launch.kind.keeps_state else max(code, 1)  # keep.sh must not restart it

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._is_stopping = True
        kill_descendants()


def time_script(
    words: Sequence[str],
    launch: LaunchSettings,
    hosts: Hosts,
    seconds: float,
    race_steps: int = 0,
    is_ported: bool = False,
) -> int:
    """Time the script in ``words`` as the machine of ``launch``, and return the exit code.

    ``TimingSettings`` describes the last three arguments.
    """
    names_by_host = [[node.name for node in host.nodes()] for host in hosts.hosts]
    on_host = next(names for names in names_by_host if launch.name in names)
    is_alone = not (launch.kind.has_global_ranks or race_steps)
    neighbours = [name for name in on_host if name != launch.name and is_alone]
    place = launch.first_rank, launch.world_size
    timed = replace(
        launch,
        hang_timeout_s=HANG_TIMEOUT_S,
        save_every_s=0.0,
        min_replicas=len(launch.names),
        timing=TimingSettings(seconds, *place, neighbours, race_steps, is_ported),
    )
    if not race_steps:
        timed = replace(timed, algorithm=LOCAL_METHOD, local_steps=LOCAL_STEPS, balance=NO_BALANCE)
    if is_alone:
        timed = replace(
            timed,
            names=[launch.name],
            endpoints=[launch.endpoints[launch.index]],
            processes=[launch.processes[launch.index]],
            index=0,
            min_replicas=1,
        )
    owner = on_host[0] if launch.kind.has_global_ranks else launch.name  # as of the project's copy
    out = Path(launch.folder).resolve().with_name(f"out-{owner}")
    out.mkdir(exist_ok=True)
    words = [word.replace("{seed}", "0").replace("{out}", str(out)) for word in words]
    try:
        return TimingSupervisor(words, timed, max_restarts=0).run()
    finally:
        if neighbours:  # they must not wait for a script that has ended
            for stage in READY, DONE:
                get_marker(launch, launch.name, stage).touch()
