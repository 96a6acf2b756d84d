"""Choose the transport route for an address: direct, relay or mailbox."""

from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.runtime.network.routes.direct import TransportRoute, is_direct
from offbeat.runtime.network.transport import keys


def make_outgoing_route(address: str, folder: Path | None = None, name: str = "") -> TransportRoute:
    """Return the route that connects to the listener at ``address``.

    Args:
        address: The address of a server or peer.
        folder: The key folder, or None to connect without keys.
        name: The name of this process's key.

    Raises:
        ConfigError: The address is invalid, or a key is missing.
    """
    if is_direct(address):
        return TransportRoute(address)
    if address.startswith("relay://"):
        from offbeat.runtime.network.routes.tunnel import Caller

        return Caller(address, folder, name)
    _reject_keys(address, folder)
    from offbeat.runtime.network.routes.mailbox import Sender

    return Sender(address)


def make_incoming_route(address: str, folder: Path | None, name: str) -> TransportRoute:
    """Return the route that makes this process reachable at ``address``.

    The arguments are those of ``make_outgoing_route``.

    Raises:
        ConfigError: The address would be open to unauthenticated hosts.
    """
    if is_direct(address):
        keys.check_bind(address, folder)
        return TransportRoute(address)
    if address.startswith("relay://"):
        from offbeat.runtime.network.routes.tunnel import Callee

        return Callee(address, folder, name)
    _reject_keys(address, folder)
    from offbeat.runtime.network.routes.mailbox import Holder

    return Holder(address)


def _reject_keys(address: str, folder: Path | None) -> None:
    if folder is not None:
        raise ConfigError(
            f"{address}: a mailbox has no keys, and anyone who can write to it can take part; "
            "omit --keys"
        )
