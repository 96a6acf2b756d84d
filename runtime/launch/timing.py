"""Runs a script on one machine alone, so that ``offbeat calibrate`` learns its time for a batch.

The script sees the rank and the world size of the real run, but takes only local steps. So no time
includes a transfer or a wait for a straggler, and a large model needs no fast link.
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
from offbeat.runtime.launch.timing_guards import remove_made_folders
from offbeat.runtime.network.hosts import Hosts

LOCAL_METHOD = "async-diloco"  # between its rounds, a step is that of the script's optimiser
LOCAL_STEPS = 720_720  # so that no round ends; up to 16 fragments divide it
HANG_TIMEOUT_S = 3600.0  # a first batch may compile the model


class TimingSupervisor(Supervisor):
    """Runs a script once. When it is stopped, the script gets no time to save anything."""

    def _run_until_done(self, scratch: Path) -> int:
        os.environ["TMPDIR"] = str(scratch)  # so that the script's temporary files are removed too
        code = self._run_once(0)
        remove_made_folders(scratch)
        if self._is_stopping:
            return INTERRUPTED
        return 0 if code in (0, ENDED_CODE) else 1  # keep.sh would restart after other codes

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._is_stopping = True
        kill_descendants()


def time_script(words: Sequence[str], launch: LaunchSettings, hosts: Hosts, seconds: float) -> int:
    """Time the script in ``words`` as the machine of ``launch``, and return the exit code."""
    names_by_host = [[node.name for node in host.nodes()] for host in hosts.hosts]
    on_host = next(names for names in names_by_host if launch.name in names)
    neighbours = [name for name in on_host if name != launch.name]
    alone = replace(
        launch,
        names=[launch.name],
        endpoints=[launch.endpoints[launch.index]],
        processes=[launch.processes[launch.index]],
        index=0,
        min_replicas=1,
        hang_timeout_s=HANG_TIMEOUT_S,
        save_every_s=0.0,
        algorithm=LOCAL_METHOD,
        local_steps=LOCAL_STEPS,
        balance=NO_BALANCE,
        timing=TimingSettings(seconds, launch.first_rank, launch.world_size, neighbours),
    )
    out = Path(launch.folder).resolve().with_name(f"out-{launch.name}")
    out.mkdir(exist_ok=True)
    words = [word.replace("{seed}", "0").replace("{out}", str(out)) for word in words]
    try:
        return TimingSupervisor(words, alone, max_restarts=0).run()
    finally:  # the neighbours must not wait for a script that has ended
        for stage in READY, DONE:
            get_marker(launch, launch.name, stage).touch()
