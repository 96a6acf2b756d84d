"""The base class of transport routes, which is a direct ZeroMQ connection."""

import shutil
import threading
from functools import cached_property

from offbeat.core import system
from offbeat.core.errors import ConfigError
from offbeat.runtime.network.protocol.wire import MAX_STREAMS
from offbeat.runtime.run.lock import RunLock

DIRECT_SCHEMES = ("tcp", "ipc", "inproc")
STREAMS = "?streams="

_making_folder = threading.Lock()


class TransportRoute:
    """One end of a route between two processes. The base class connects directly.

    Args:
        address: The listener's address. The suffix "?streams=8" spreads messages over eight TCP
            connections. This helps on long links, where one connection is limited by its buffers
            and slows down after every lost packet.

    Raises:
        ConfigError: The number of streams is invalid.
    """

    why = ""  # the reason that the route is not working, if one is known

    def __init__(self, address: str) -> None:
        self.address = address
        self._plain, separator, count = address.partition(STREAMS)
        self._suffix = separator + count
        if self._suffix and not (
            address.startswith("tcp://") and count in map(str, range(1, MAX_STREAMS + 1))
        ):
            raise ConfigError(
                f"{address}: streams must be 1 to {MAX_STREAMS} and need TCP; write it as "
                f'"tcp://host:5555{STREAMS}8"'
            )
        self._count = int(count or 1)

    @cached_property
    def endpoint(self) -> str:
        """The endpoint that the ZeroMQ socket connects or binds to."""
        return self._plain

    @property
    def may_add_streams(self) -> bool:
        """Whether it is a direct TCP route whose address does not specify the streams."""
        return self.address.startswith("tcp://") and not self._suffix

    @property
    def streams(self) -> list[str]:
        """One endpoint for each stream that the address specifies."""
        return self.list_streams(self._count)

    def list_streams(self, count: int) -> list[str]:
        """Return ``count`` endpoints, spelled differently because ZeroMQ ignores duplicates.

        >>> TransportRoute("tcp://host:5555").list_streams(3)
        ['tcp://host:5555', 'tcp://host:05555', 'tcp://host:005555']
        """
        host, colon, port = self.endpoint.rpartition(":")
        return [f"{host}{colon}{'0' * k}{port}" for k in range(count)]

    def open(self, endpoint: str, claim: RunLock, suspect_after_s: float) -> str:
        """Route traffic to this process, which listens at ``endpoint``.

        Returns:
            The address that other processes use.

        Raises:
            ConfigError: The route cannot be set up.
            Fenced: The address belongs to another process.
        """
        return endpoint + self._suffix

    def check(self) -> None:
        """Raise ``Fenced`` if another process has taken over the address."""

    def close(self) -> None:
        """Flush pending messages and close the route. It is safe to call this twice."""


class LocalRoute(TransportRoute):
    """A route end that ZeroMQ reaches through an ``ipc`` socket in a private folder."""

    _made_folder: str | None = None

    @cached_property
    def endpoint(self) -> str:
        return f"ipc://{self._folder}/way"

    @property
    def _folder(self) -> str:
        with _making_folder:  # the route's thread and its caller may both be the first to ask
            if self._made_folder is None:
                self._made_folder = system.make_socket_folder()
            return self._made_folder

    def _clear(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)


def is_direct(address: str) -> bool:
    """Return whether ``address`` is for ZeroMQ itself, which also rejects malformed ones.

    >>> [is_direct(a) for a in ("tcp://host:5555", "host:5555", "s3://bucket/run", "/shared/run")]
    [True, True, False, False]
    """
    kind, found, _ = address.partition("://")
    return kind in DIRECT_SCHEMES if found else not address.startswith(("/", "./", "../", "~"))
