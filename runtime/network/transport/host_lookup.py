"""Looks up host names on threads of their own.

libzmq would do that at every reconnect, on the one thread that also carries all other connections.
"""

import ipaddress
import math
import re
import socket
import threading

FIRST_RETRY_S = 0.5  # while the name has no address
RETRY_S = 5.0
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

    Attributes:
        address: The latest, as an endpoint has it; None until a lookup has succeeded.
        has_failed: Whether the latest lookup has found none.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.address: str | None = None
        self.has_failed = False
        self._next_s = -math.inf
        self._thread: threading.Thread | None = None

    def refresh(self, now_s: float) -> None:
        """Begin another lookup, unless one is under way or has just been made."""
        if now_s >= self._next_s and not (self._thread and self._thread.is_alive()):
            self._next_s = now_s + (RETRY_S if self.address else FIRST_RETRY_S)
            self._thread = threading.Thread(target=self._look_up, name="lookup", daemon=True)
            self._thread.start()

    def _look_up(self) -> None:
        try:
            found = socket.getaddrinfo(self.name, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            self.has_failed = True
            return
        # As libzmq does, prefer IPv6. Among equals, keep the address that is in use.
        of_ipv6 = [f"[{one[4][0]}]" for one in found if one[0] == socket.AF_INET6]
        addresses = of_ipv6 or [str(one[4][0]) for one in found]
        if self.address not in addresses:
            self.address = addresses[0]
        self.has_failed = False
