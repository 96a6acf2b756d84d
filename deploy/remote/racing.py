"""Times one method after another on the hosts, for ``offbeat advise --hosts``.

The hosts are checked once. Each run gets a fresh copy of the project, since it must not resume
from the checkpoints of the one before.
"""

from collections.abc import Mapping
from dataclasses import replace

from offbeat.algorithms.base import is_torch_ddp
from offbeat.core.errors import ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.deploy.remote.driver import PreparedHosts
from offbeat.deploy.remote.measuring import TemporaryDriver
from offbeat.deploy.remote.request import HostsRequest
from offbeat.runtime.distributed.peers.fleet.timed import TimingEntry


class RacingDriver(TemporaryDriver):
    """Runs a request several times, with different options of ``offbeat launch``."""

    def __init__(self, request: HostsRequest) -> None:
        super().__init__(request)
        self._given = request
        self._prepared: PreparedHosts | None = None

    def time_run(
        self, options: Mapping[str, object], deadline_s: float
    ) -> dict[str, list[TimingEntry]]:
        """Return each machine's entries, from a run that ends by ``deadline_s`` if it is slow.

        Raises:
            ComputeError: The script has failed.
            ConfigError: A host cannot be used.
            HostError: A host has stopped replying.
        """
        request = replace(self._given, forwarded=options)
        if is_torch_ddp(options["algorithm"]) and not request.kind.has_global_ranks:
            # Only a script that starts as under torchrun has its own back end between the hosts.
            request = replace(
                request, kind=ScriptKind.UNCHANGED, forwarded={**options, "ported": True}
            )
        if self._prepared is None:
            self._open_run()
            self._request = request
            self._prepared = self._prepare_hosts({})
            if len(self._record.nodes) < 2:
                raise ConfigError(
                    "--hosts: one worker has nothing to exchange, so all methods are alike. List "
                    "several, as in gpu1,gpu2 or gpu1:4."
                )
        else:
            self.clean_hosts()
            self._request = request
            self._push_recipe(self._prepared.hosts, self._prepared.facts)
        return self._time_together(deadline_s)
