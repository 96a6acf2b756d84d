"""A folder that several machines can write to, as mailboxes: letters, and the lease of who reads.

A mailbox is a folder of its own: local, on a network, or in an object store that fsspec reaches.
``lease`` says who reads there now; ``READER/WRITER-NUMBER`` are letters, each written once by the
process WRITER for the process READER, which removes it.  A letter holds messages as they would go
over ZeroMQ, behind a digest: what is half written, or was changed, is not believed.

Letters may be listed late, twice or in another order, and may be lost: what they hold is numbered
(``runtime.protocol.channel``).  A lease holds as long as it is renewed, by the clock of whoever
looks at it; no time that another machine wrote down is read.
"""

import hashlib
import re
import secrets
import time
from collections import Counter
from contextlib import suppress
from typing import Any

import msgspec

from offbeat.core.errors import ConfigError

LETTER = re.compile(r"([0-9a-f]{16})-\d{12}")
BOX = re.compile(r"[0-9a-f]{16}")
LETTER_BYTES = 2**23  # of messages in a letter, about: a line that is slow lets beats through
MOST_BYTES = 2**26  # of a letter, whose last message may be long; what is longer is none
AT_ONCE = 64  # letters that are read at a look
TORN_S = 60.0  # for a letter that is half written to become whole
TRIALS = 3  # letters to itself, by which a process sees how long one takes,
TRIAL_S = 30.0  # at most,
TRIAL_LOOK_S = 0.002  # with looks so far apart
LEASE_TRIALS = 50  # until one that is half written is taken for none
DIGEST = 16  # bytes
Message = tuple[bytes, list[bytes]]
"""Over which connection, and its frames."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Message]).decode


class Lease(msgspec.Struct, frozen=True):
    """Who reads a mailbox: its own ``box``, and which process of which run it is."""

    box: str
    run: str
    incarnation: int
    lasts_s: float
    """Unless it is renewed, as its holder does four times as often."""
    count: int = 0
    """How often it was renewed,"""
    emptied: int = 0
    """and not found any more: letters may have gone with it."""


def sealed(messages: list[Message]) -> bytes:
    """A letter.

    >>> opened(sealed([(b"7", [b"head", b"frame"])]))
    [(b'7', [b'head', b'frame'])]
    >>> opened(sealed([(b"7", [b"head", b"frame"])])[:-1]) is None
    True
    """
    body = _encode(messages)
    return hashlib.blake2b(body, digest_size=DIGEST).digest() + body


def opened(letter: bytes) -> list[Message] | None:
    """What is in it; None: it is not whole."""
    body = memoryview(letter)[DIGEST:]
    if hashlib.blake2b(body, digest_size=DIGEST).digest() != letter[:DIGEST]:
        return None
    try:
        return _decode(body)
    except msgspec.MsgspecError:
        return None


class Letters:
    """One process's letters in a mailbox.

    Args:
        address: of the mailbox: a folder's path, or "s3://bucket/run" and the like.

    Raises:
        ConfigError: it is no such address, or what reaches it is not installed.
    """

    def __init__(self, address: str) -> None:
        from fsspec.core import url_to_fs  # torch has it, and takes a while to import

        if re.search(r"[*?\[\]]", address):
            raise ConfigError(f"{address}: a mailbox's address has none of * ? [ ]")
        try:
            # Another process writes there all the time.
            self._fs, root = url_to_fs(address, use_listings_cache=False)
        except (ImportError, ValueError) as error:
            raise ConfigError(f"{address}: no mailbox can be there ({error})") from None
        self.address, self._root = address, root.rstrip("/")
        self.box = secrets.token_hex(8)
        self._numbers: Counter[str] = Counter()  # reader -> letters written
        self._due: dict[str, bytes] = {}  # path -> letter
        self._read: set[str] = set()  # paths that may still be listed
        self._torn: dict[str, float] = {}  # path -> since when
        self._came: Counter[str] = Counter()  # writer -> letters that came without a gap,
        self._beyond: dict[str, dict[int, float]] = {}  # and those behind one, with when they did
        self.torn = 0  # letters that never became whole
        self.fault = ""  # why the last look could not read what is there

    # -- Letters -----------------------------------------------------------------------------------

    def write(self, posts: dict[str, list[Message]]) -> None:
        """A letter to each reader; what could not be written is, with the next ones."""
        for reader, messages in posts.items():
            self._numbers[reader] += 1
            path = f"{self._root}/{reader}/{self.box}-{self._numbers[reader]:012}"
            self._due[path] = sealed(messages)
        if not self._due:
            return
        try:
            self._fs.pipe(self._due)
        except FileNotFoundError:  # where folders have to be made
            for box in {path.rpartition("/")[0] for path in self._due}:
                self._make(box)
            self._fs.pipe(self._due)
        self._due = {}

    @property
    def due(self) -> bool:
        """Whether letters are still to be written."""
        return bool(self._due)

    def _make(self, path: str) -> None:
        with suppress(FileExistsError):
            self._fs.mkdir(path, create_parents=False)

    def forget(self) -> None:
        """Who was to read what is due is gone."""
        self._due = {}

    def read(self) -> list[tuple[str, list[Message]]]:
        """What came since the last look: writers, and messages in their order; it is removed."""
        now_s, self.fault = time.monotonic(), ""
        there = {
            path: size for path, size in self._listed(self.box) if LETTER.fullmatch(_end(path))
        }
        self._read &= there.keys()  # a store may go on listing what is gone
        fresh = sorted(there.keys() - self._read, key=lambda path: path[-12:])[:AT_ONCE]
        if not fresh:
            return []
        small = [path for path in fresh if there[path] <= MOST_BYTES]
        found = self._fs.cat(small, on_error="return") if small else {}
        came, done = [], []
        for path in fresh:
            letter = found.get(path, b"")
            if isinstance(letter, Exception):
                if not isinstance(letter, FileNotFoundError):  # one that is gone, but listed
                    self.fault = f"{path}: {type(letter).__name__}: {letter}"
                letter = b""
            messages = opened(letter)
            if messages is not None:
                came.append((_end(path)[:16], messages))
                self._count(_end(path)[:16], int(path[-12:]), now_s)
            elif now_s - self._torn.setdefault(path, now_s) < TORN_S:
                continue
            else:
                self.torn += 1
            self._torn.pop(path, None)
            done.append(path)
        self._read.update(done)
        self._remove(done)
        return came

    def _count(self, writer: str, number: int, now_s: float) -> None:
        beyond = self._beyond.setdefault(writer, {})
        if number > self._came[writer]:
            beyond[number] = now_s
        while beyond.pop(self._came[writer] + 1, None) is not None:
            self._came[writer] += 1

    def lost(self, after_s: float) -> bool:
        """Whether a letter has not come, so long after a later one; each is told of once."""
        found, now_s = False, time.monotonic()
        for writer, beyond in self._beyond.items():
            if beyond and now_s > min(beyond.values()) + after_s:
                found, self._came[writer] = True, max(beyond)
                beyond.clear()
        return found

    def trial(self) -> float:
        """Write to itself: the seconds that a letter takes.

        Raises:
            ConfigError: none arrives.
        """
        took_s = TRIAL_S
        for _ in range(TRIALS):
            begun_s = time.monotonic()
            self.write({self.box: [(b"", [])]})
            while not self.read():
                if time.monotonic() > begun_s + TRIAL_S:
                    raise ConfigError(f"{self.address}: what is written there cannot be read back")
                time.sleep(TRIAL_LOOK_S)
            took_s = min(took_s, time.monotonic() - begun_s)
        return took_s

    def waiting(self, box: str) -> list[str]:
        """Where the letters to ``box`` are."""
        return [path for path, _ in self._listed(box) if LETTER.fullmatch(_end(path))]

    def clear(self, box: str) -> None:
        """Remove the letters to ``box``."""
        self._remove(self.waiting(box))
        with suppress(Exception):  # where there are folders, and nothing else is in it
            self._fs.rmdir(f"{self._root}/{box}")

    def begin(self) -> None:
        """Make the mailbox, and remove what earlier processes left there."""
        self._make(self._root)
        for path, _ in self._listed(""):
            if BOX.fullmatch(_end(path)):
                self.clear(_end(path))

    def _listed(self, box: str) -> list[tuple[str, int]]:
        try:
            return [
                (one["name"], one["size"] or 0)
                for one in self._fs.ls(f"{self._root}/{box}".rstrip("/"), detail=True)
            ]
        except FileNotFoundError:
            return []

    def _remove(self, paths: list[str]) -> None:
        with suppress(FileNotFoundError):
            if paths:
                self._fs.rm(paths)

    # -- The lease ---------------------------------------------------------------------------------

    def lease(self) -> Lease | None:
        """Who reads here; None: nobody, or that cannot be read."""
        for _ in range(LEASE_TRIALS):
            try:
                return msgspec.json.decode(self._fs.cat_file(f"{self._root}/lease"), type=Lease)
            except FileNotFoundError:
                return None
            except msgspec.MsgspecError:  # it is being written
                time.sleep(TRIAL_LOOK_S)
        return None

    def take(self, lease: Lease) -> None:
        """Write ``lease`` over the one that is there."""
        path, text = f"{self._root}/lease", msgspec.json.encode(lease)
        try:
            self._fs.pipe_file(path, text)
        except FileNotFoundError:  # somebody has removed all of it
            self._make(self._root)
            self._fs.pipe_file(path, text)

    def release(self) -> None:
        """Remove the lease."""
        self._remove([f"{self._root}/lease"])


def _end(path: str) -> str:
    return path.rpartition("/")[2]


def where(lease: Lease) -> tuple[Any, ...]:
    """What of a lease stays as long as its holder."""
    return lease.box, lease.run, lease.incarnation
