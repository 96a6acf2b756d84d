"""The plain way to an address, ZeroMQ's own; and what every way can do."""

import shutil
import tempfile
from functools import cached_property

from offbeat.core.errors import ConfigError
from offbeat.runtime.engines.zmq.protocol.wire import MOST_STREAMS
from offbeat.runtime.run.lock import Claim

PLAIN = ("tcp", "ipc", "inproc")
STREAMS = "?streams="


class Way:
    """An end of a way; this one is ZeroMQ's own.

    Args:
        address: of who listens, as people write it; with "?streams=8" behind it messages go over
            as many TCP connections, in turn.  One alone keeps no more on its way than its buffers
            hold, and slows down for each packet that is lost: little, on a line that is long.

    Raises:
        ConfigError: there cannot be so many.
    """

    why = ""  # nothing comes through, as far as is known

    def __init__(self, address: str) -> None:
        self.address = address
        self._plain, self._asked, count = address.partition(STREAMS)
        self._asked += count
        if self._asked and not (
            address.startswith("tcp://") and count in map(str, range(1, MOST_STREAMS + 1))
        ):
            raise ConfigError(
                f"{address}: of streams there are 1 to {MOST_STREAMS}, over TCP alone; write it as "
                f'"tcp://host:5555{STREAMS}8"'
            )
        self._count = int(count or 1)

    @cached_property
    def endpoint(self) -> str:
        """Where ZeroMQ connects, or listens, for it."""
        return self._plain

    @property
    def streams(self) -> list[str]:
        """The same for each stream: a socket connects once to what is written alike.

        >>> Way("tcp://host:5555?streams=3").streams
        ['tcp://host:5555', 'tcp://host:05555', 'tcp://host:005555']
        """
        host, colon, port = self.endpoint.rpartition(":")
        return [f"{host}{colon}{'0' * k}{port}" for k in range(self._count)]

    def open(self, endpoint: str, claim: Claim, suspect_after_s: float) -> str:
        """Lead here, where this process listens at ``endpoint``; answers how others call that.

        Raises:
            ConfigError: it cannot be; Fenced: another process is reached there.
        """
        return endpoint + self._asked

    def check(self) -> None:
        """Raise Fenced where the way leads to another process by now."""

    def close(self) -> None:
        """Have what is on its way leave, and end; may be called twice."""


class Local(Way):
    """An end that ZeroMQ reaches on this machine only, in a folder that is nobody else's."""

    @cached_property
    def endpoint(self) -> str:
        return f"ipc://{self._folder}/way"

    @cached_property
    def _folder(self) -> str:
        return tempfile.mkdtemp(prefix="offbeat-")

    def _clear(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)


def plain(address: str) -> bool:
    """Whether ZeroMQ reaches ``address`` itself; what is no address is for it to refuse.

    >>> [plain(a) for a in ("tcp://host:5555", "host:5555", "s3://bucket/run", "/shared/run")]
    [True, True, False, False]
    """
    kind, found, _ = address.partition("://")
    return kind in PLAIN if found else not address.startswith(("/", "./", "../", "~"))
