"""Which way leads to an address: ZeroMQ's own, or one that needs no open port."""

from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.runtime.engines.zmq.routes.direct import Way, plain
from offbeat.runtime.engines.zmq.transport import keys


def outward(address: str, folder: Path | None = None, name: str = "") -> Way:
    """The way from a process that speaks first to who listens at ``address``.

    Args:
        address: of a server or peer.
        folder, name: of its keys, where it has some.

    Raises:
        ConfigError: ``address`` is none, or lacks a key.
    """
    if plain(address):
        return Way(address)
    if address.startswith("relay://"):
        from offbeat.runtime.engines.zmq.routes.tunnel import Caller

        return Caller(address, folder, name)
    _keyless(address, folder)
    from offbeat.runtime.engines.zmq.routes.mailbox import Sender

    return Sender(address)


def inward(address: str, folder: Path | None, name: str) -> Way:
    """The way to a process that is to be reached at ``address``; see ``outward``.

    Raises:
        ConfigError: it could be reached by strangers, too.
    """
    if plain(address):
        keys.check_bind(address, folder)
        return Way(address)
    if address.startswith("relay://"):
        from offbeat.runtime.engines.zmq.routes.tunnel import Callee

        return Callee(address, folder, name)
    _keyless(address, folder)
    from offbeat.runtime.engines.zmq.routes.mailbox import Holder

    return Holder(address)


def _keyless(address: str, folder: Path | None) -> None:
    if folder is not None:
        raise ConfigError(
            f"{address}: a mailbox has no keys; who may write there takes part. Leave --keys out"
        )
