"""Looks up host names on threads of their own.

libzmq would do that at every reconnect, on the one thread that also carries all other connections.
"""

import ipaddress
import math
import re
import socket
import threading

FIRST_RETRY_S = 0.5  # while no address is known to work
RETRY_S = 5.0
CONNECT_S = 2.0  # for each of several addresses
_NAMED_ENDPOINT = re.compile(r"tcp://(\w[\w.-]*):\d+")


def find_host_name(endpoint: str) -> str | None:
    """Return the host of an endpoint, if that is a name and not an address.

    >>> [find_host_name(one) for one in ("tcp://gpu1:5555", "tcp://10.0.0.1:5555", "ipc:///run")]
    ['gpu1', None, None]
    """
    if (match := _NAMED_ENDPOINT.fullmatch(endpoint)) is None:
        return None
    try:
        ipaddress.ip_address(match[1])
    except ValueError:
        return match[1]
    return None


class HostLookup:
    """The address of the host with this ``name``. No method blocks.

    Of several addresses, it takes one that accepts a connection at ``port``.

    Attributes:
        address: The latest, as an endpoint has it; None until a lookup has succeeded.
        has_failed: Whether the latest lookup has found none.
        is_settled: Whether the name has only that address, or it has accepted a connection.
    """

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        self._port = port
        self.is_settled = False
        self.address: str | None = None
        self.has_failed = False
        self._next_s = -math.inf
        self._thread: threading.Thread | None = None

    def refresh(self, now_s: float) -> None:
        """Begin another lookup, unless one is under way or has just been made."""
        if now_s >= self._next_s and not (self._thread and self._thread.is_alive()):
            self._next_s = now_s + (RETRY_S if self.is_settled else FIRST_RETRY_S)
            self._thread = threading.Thread(target=self._look_up, name="lookup", daemon=True)
            self._thread.start()

    def _look_up(self) -> None:
        try:
            found = socket.getaddrinfo(self.name, None, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            self.has_failed = True
            return
        # As libzmq does, prefer IPv6. But first try the address that is in use.
        of_ipv6 = [f"[{entry[4][0]}]" for entry in found if entry[0] == socket.AF_INET6]
        others = [str(entry[4][0]) for entry in found if entry[0] != socket.AF_INET6]
        addresses = sorted(dict.fromkeys(of_ipv6 + others), key=lambda one: one != self.address)
        self.has_failed = False
        if self.address not in addresses:
            self.address = addresses[0]
        working = (
            addresses[0] if len(addresses) == 1 else next(filter(self._accepts, addresses), "")
        )
        self.address, self.is_settled = working or self.address, bool(working)

    def _accepts(self, address: str) -> bool:
        try:
            socket.create_connection((address.strip("[]"), self._port), CONNECT_S).close()
        except OSError:
            return False
        return True
