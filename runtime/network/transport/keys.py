"""Authentication: CURVE keys in files, and the list of public keys that a process admits.

A folder of keys has ``NAME.key`` (public), ``NAME.key_secret`` (mode 0600) and
``authorized/NAME.key``, the public keys of others under the names by which this side knows them.
A sender is identified by its key, never by the name in its message.
"""

import ipaddress
import os
import re
import stat
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from logging import getLogger
from pathlib import Path
from urllib.parse import urlsplit

import zmq
from zmq.auth import create_certificates, load_certificate
from zmq.auth.thread import ThreadAuthenticator
from zmq.utils import z85
from zmq.utils.monitor import recv_monitor_message

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, Refused, is_transient

log = getLogger("offbeat.net")
SERVER = "server"  # the name under which workers know the server's key
DOMAIN = b"offbeat"
AUTHORIZED = "authorized"
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
SELF_TEST_S = 5.0
REFUSED = zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL


@dataclass(frozen=True)
class KeyPair:
    """One node's own keys, in ZeroMQ's text encoding (Z85)."""

    name: str
    public: bytes
    secret: bytes = field(repr=False)


def new(folder: Path, name: str) -> Path:
    """Create a key pair for ``name`` in ``folder``, and return the path of the public key."""
    secret = folder / f"{_validate_name(name)}.key_secret"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        # Create it with its final mode before it is filled, so that nobody else can ever read it.
        os.close(os.open(secret, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
    except FileExistsError:
        raise ConfigError(f"{secret} exists; remove it first, or choose another name") from None
    except OSError as error:
        raise ConfigError(f"{folder}: cannot be written ({error.strerror})") from None
    while True:
        public, _ = create_certificates(folder, name)
        if not show(folder, name).startswith("-"):  # command lines would parse that as an option
            return Path(public)


def show(folder: Path, name: str) -> str:
    """Return the public key of ``name``."""
    return _load_public(folder / f"{_validate_name(name)}.key").decode()


def authorize(folder: Path, name: str, key: str) -> Path:
    """Admit the holder of the public ``key`` under ``name``, and return the new file's path."""
    path = folder / AUTHORIZED / f"{_validate_name(name)}.key"
    _validate_key(key, "the key")
    others = {known.decode(): listed_name for known, listed_name in authorized(folder).items()}
    if others.get(key, name) != name:
        raise ConfigError(f"that key is authorized already, as {others[key]}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        # Atomic, because running servers watch this folder.
        write_atomically(path, f'curve\n    public-key = "{key}"\n'.encode())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written ({error.strerror})") from None
    return path


def authorized(folder: Path) -> dict[bytes, str]:
    """Return the names of the admitted public keys, by key."""
    return {_load_public(path): path.stem for path in sorted((folder / AUTHORIZED).glob("*.key"))}


def _signature(folder: Path) -> dict[str, tuple[int, int, int]]:
    """Return file metadata that changes whenever the authorised keys do."""
    with suppress(FileNotFoundError), os.scandir(folder / AUTHORIZED) as entries:
        known = [(entry.name, entry.stat()) for entry in entries]
        return {name: (s.st_mtime_ns, s.st_size, s.st_ino) for name, s in known}
    return {}


def identity(folder: Path, name: str) -> KeyPair:
    """Return the key pair ``name``, or the only one in the folder if ``name`` is empty.

    Raises:
        ConfigError: It is missing or ambiguous, or other users can read the secret key.
    """
    if not name:
        names = sorted(path.stem for path in folder.glob("*.key_secret"))
        if len(names) != 1:
            problem = f"has the keys of {', '.join(names)}" if names else "has no secret key"
            raise ConfigError(f"{folder}: {problem}. Select one with --name NAME.")
        (name,) = names
    path = folder / f"{_validate_name(name)}.key_secret"
    if not path.exists():
        raise ConfigError(f"{path}: there is no such key. Create it with: offbeat keys new {name}")
    if stat.S_IMODE(path.stat().st_mode) & 0o077:
        raise ConfigError(f"{path}: others can read this secret; run: chmod 600 {path}")
    public, secret = _load(path)
    if secret is None:
        raise ConfigError(f"{path}: holds no secret key")
    return KeyPair(name, public, secret)


def public(folder: Path, name: str) -> bytes:
    """Return the public key that the node or server ``name`` must have."""
    paths = [folder / AUTHORIZED / f"{_validate_name(name)}.key"]
    if name == SERVER:
        paths.append(folder / f"{SERVER}.key")
    for path in paths:
        if path.exists():
            return _load_public(path)
    owner = "the server" if name == SERVER else name
    raise ConfigError(
        f"{folder}: {owner}'s public key is missing. Print it on that machine with offbeat keys "
        f"show {name}, then run here: offbeat keys authorize {name} KEY"
    )


def make_local_address(endpoint: str) -> str:
    """Return the address at which this machine reaches a socket bound to ``endpoint``."""
    for everywhere in ("tcp://0.0.0.0:", "tcp://[::]:", "tcp://*:"):
        if endpoint.startswith(everywhere):
            return "tcp://127.0.0.1:" + endpoint.removeprefix(everywhere)
    return endpoint


def _validate_name(name: str) -> str:
    if not NAME.fullmatch(name):
        raise ConfigError(
            f'"{name}" is not a valid key name. Use letters, digits, dots and dashes.'
        )
    return name


def _load_public(path: Path) -> bytes:
    return _load(path)[0]


def _load(path: Path) -> tuple[bytes, bytes | None]:
    try:
        public, secret = load_certificate(path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: cannot be read ({error})") from None
    for key in (public, secret):
        if key is not None:
            _validate_key(key.decode(errors="replace"), str(path))
    return public, secret


def _validate_key(key: str, where: str) -> None:
    try:
        good = len(z85.decode(key.encode())) == 32
    except ValueError, KeyError:
        good = False
    if not good:  # do not show the value, which may be a secret
        raise ConfigError(f"{where}: is not a CURVE key of 40 characters")


def loopback(endpoint: str) -> bool:
    """Return whether only this machine can reach ``endpoint``.

    >>> [loopback(e) for e in ("tcp://127.0.0.1:5555", "ipc:///tmp/run", "tcp://0.0.0.0:5555")]
    [True, True, False]
    """
    if endpoint.startswith(("ipc://", "inproc://")):
        return True
    host = urlsplit(endpoint).hostname or ""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def choose_bind(endpoint: str) -> str:
    """Return where a node with keys listens, if the others reach it directly at ``endpoint``.

    That is on all interfaces, since its address may be that of a router. But a node whose address
    is on the loopback interface listens only there.

    >>> choose_bind("tcp://gpu1:5555?streams=4"), choose_bind("tcp://127.0.0.1:5555")
    ('tcp://*:5555', 'tcp://127.0.0.1:5555')
    """
    plain = endpoint.partition("?")[0]
    return plain if loopback(plain) else f"tcp://*:{plain.rpartition(':')[2]}"


def check_bind(endpoint: str, folder: Path | None) -> None:
    """Raise ConfigError if ``endpoint`` is invalid, or is open to the network without keys."""
    if "://" not in endpoint:
        raise ConfigError(f'{endpoint}: is not a valid address. Write it as "tcp://host:5555".')
    if folder is None and not loopback(endpoint):
        raise ConfigError(
            f"{endpoint} can be reached by others, so it needs keys. Create them with offbeat keys "
            f"new {SERVER}, admit workers with offbeat keys authorize NAME KEY, and pass --keys "
            "FOLDER. Or bind tcp://127.0.0.1:5555."
        )


def as_client(socket: zmq.Socket, own: KeyPair, server: bytes) -> None:
    """Make ``socket`` authenticate with ``own``, and accept only the public key ``server``."""
    socket.curve_publickey = own.public
    socket.curve_secretkey = own.secret
    socket.curve_serverkey = server


def as_server(socket: zmq.Socket, own: KeyPair) -> None:
    """Make ``socket`` admit only the keys that its context's authenticator lists."""
    socket.curve_publickey = own.public
    socket.curve_secretkey = own.secret
    socket.curve_server = True
    socket.zap_domain = DOMAIN
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


class _ListAuthenticator(ThreadAuthenticator):
    """Admits the listed keys. Messages are tagged with the key, since its name may change."""

    names: Mapping[bytes, str] = {}

    def callback(self, domain: str, key: bytes) -> bool:
        """Return whether ``key`` is admitted. pyzmq calls it for each handshake."""
        return key in self.names

    def curve_user_id(self, client_public_key: bytes) -> str:
        """Return the key itself as the User-Id of its messages."""
        return z85.encode(client_public_key).decode()


class Authenticator:
    """Authenticates the connections of all sockets of a context against a folder of keys.

    Args:
        context: The ZeroMQ context.
        folder: The folder of keys. ``revoked`` reloads it.
    """

    def __init__(self, context: zmq.Context, folder: Path) -> None:
        self._folder = folder
        self._context = context
        self._thread = _ListAuthenticator(context)
        self._listed = _signature(folder)
        self._thread.names = authorized(folder)
        self._thread.start()
        self._thread.configure_curve_callback(DOMAIN.decode(), self._thread)

    def who(self, frame: zmq.Frame) -> str:
        """Return the name of the key that sent ``frame``; "" if that key has been revoked."""
        return self._thread.names.get(str(frame.get("User-Id")).encode(), "")

    def revoked(self) -> set[str]:
        """Reload the authorised keys, and return the names whose keys were removed or changed.

        Raises:
            Refused: The authentication thread has died.
        """
        if not self._thread.is_alive():
            raise Refused(
                "the thread that checks keys has ended, so nobody new could join. Restart this "
                "process; it resumes from its checkpoint."
            )
        before = self._thread.names
        current = dict[bytes, str]()
        try:
            if (listed := _signature(self._folder)) == self._listed:
                return set()
            for path in sorted((self._folder / AUTHORIZED).glob("*.key")):
                try:
                    current[_load_public(path)] = path.stem
                except ConfigError as error:  # it may be half written; that must not end the run
                    if is_transient(error):
                        raise
                    log.warning("%s; that name is not admitted", error)
        except (ConfigError, OSError) as error:
            if is_transient(error):
                return set()  # keep the old list, and try again next time
            raise
        self._listed = listed
        self._thread.names = current
        return {name for key, name in before.items() if current.get(key) != name}

    def self_test(self, endpoint: str, server: bytes) -> None:
        """Verify that the socket at ``endpoint`` rejects a random key.

        Raises:
            Refused: It admitted the key, or did not respond.
        """
        public, secret = zmq.curve_keypair()
        socket = self._context.socket(zmq.DEALER)
        socket.linger = 0
        as_client(socket, KeyPair("nobody", public, secret), server)
        monitor = socket.get_monitor_socket()
        try:
            socket.connect(endpoint)
            end_s = time.monotonic() + SELF_TEST_S
            while (left_s := end_s - time.monotonic()) > 0:
                if not monitor.poll(left_s * 1000):
                    break
                event = recv_monitor_message(monitor)["event"]
                if event & REFUSED:
                    return
                if event & zmq.EVENT_HANDSHAKE_SUCCEEDED:
                    raise Refused(f"{endpoint} admits a key that is not listed, so it is not safe")
            raise Refused(f"{endpoint}: cannot verify that keys are checked; it does not respond")
        finally:
            socket.disable_monitor()
            monitor.close()
            socket.close()

    def close(self) -> None:
        """Stop the authentication thread."""
        if self._thread.pipe and not self._thread.is_alive():  # ``stop`` would block on the pipe
            self._thread.pipe.close(0)
            self._thread.pipe = None  # type: ignore[assignment]
        self._thread.stop()
