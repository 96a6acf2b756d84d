"""The files of a mailbox: message files ("letters") and the listener's lease.

A mailbox is a dedicated folder on a local disk, a network file system or an object store that
fsspec supports. The file ``lease`` names the process that is listening. Each message file
``READER/WRITER-NUMBER`` is written once by WRITER and removed by READER. It holds a digest followed
by ZeroMQ messages, so a partly written or corrupted file is rejected.

Files may be listed late, twice or out of order, and they may be lost. The reliable channel above
recovers from all of these. A lease is valid while the reader sees it being renewed, by the
reader's own clock. No timestamp from another machine is used.

In gossip, each worker has a subfolder. A second server on one folder exits with an error, and a
process warns if the store does not let it delete files.

An idle poll is one listing, and a worker also reads the lease at most five times while it lasts. In
a bucket a lease lasts at least 5 s, because Google Cloud Storage allows one write per second to an
object.
"""

import hashlib
import os
import re
import secrets
import stat
import time
from collections import Counter
from contextlib import suppress
from logging import getLogger

import msgspec

from offbeat.core.errors import ConfigError

log = getLogger("offbeat.net")
LETTER = re.compile(r"([0-9a-f]{16})-\d{12}")
BOX = re.compile(r"[0-9a-f]{16}")
LETTER_BYTES = 2**23  # target file size, small enough for heartbeats to pass on a slow link
MAX_BYTES = 2**26  # larger files are rejected; the last message can exceed the target size
MAX_FILES_PER_POLL = 64  # files read per poll
TORN_S = 60.0  # timeout for a partly written file to become complete
TRIALS = 3  # files that a process writes to itself to measure the latency
TRIAL_S = 30.0  # timeout for each of those
TRIAL_POLL_S = 0.002  # polling interval while waiting for one
LEASE_TRIALS = 50  # reads before a partly written lease counts as absent
DIGEST = 16  # bytes
MARKER = "open"  # an empty file that keeps an inbox in a bucket, which has no empty folders
REMOVAL_S = 1.0  # a removed file that is listed for longer is removed again, singly
# Google Cloud Storage allows one write per second to an object, and a lease is renewed four times.
MIN_BUCKET_LEASE_S = 5.0
Message = tuple[bytes, list[bytes]]
"""A connection id and the message's frames."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Message]).decode


class Lease(msgspec.Struct, frozen=True):
    """Identifies the listener of a mailbox by its inbox, run and incarnation."""

    box: str
    run: str
    incarnation: int
    lasts_s: float
    """How long the lease is valid. The holder renews it four times in that period."""
    count: int = 0
    """The number of renewals."""
    emptied: int = 0
    """How often the holder has found files missing. A change makes the senders retransmit."""


def encode_letter(messages: list[Message]) -> bytes:
    """Encode messages as the contents of one file.

    >>> decode_letter(encode_letter([(b"7", [b"head", b"frame"])]))
    [(b'7', [b'head', b'frame'])]
    >>> decode_letter(encode_letter([(b"7", [b"head", b"frame"])])[:-1]) is None
    True
    """
    body = _encode(messages)
    return hashlib.blake2b(body, digest_size=DIGEST).digest() + body


def decode_letter(letter: bytes) -> list[Message] | None:
    """Decode a message file, or return None if it is incomplete or corrupted."""
    body = memoryview(letter)[DIGEST:]
    if hashlib.blake2b(body, digest_size=DIGEST).digest() != letter[:DIGEST]:
        return None
    try:
        return _decode(body)
    except msgspec.MsgspecError:
        return None


class Letters:
    """One process's access to the files of a mailbox.

    Args:
        address: A folder's path, or a URL such as "s3://bucket/run".

    Raises:
        ConfigError: The address is invalid, or its fsspec driver is not installed.
    """

    def __init__(self, address: str) -> None:
        from fsspec.core import url_to_fs  # slow to import

        if re.search(r"[*?\[\]]", address):
            raise ConfigError(f"{address}: a mailbox address must not contain * ? [ ]")
        try:
            # A cached listing would hide the files of other processes.
            self._fs, root = url_to_fs(address, use_listings_cache=False)
        except (ImportError, ValueError) as error:
            raise ConfigError(f"{address}: cannot open a mailbox there ({error})") from None
        self.address = address
        # The drivers of S3, Google Cloud Storage and Azure are the asynchronous ones.
        self._is_bucket = self._fs.async_impl or address.startswith(("gs://", "gcs://"))
        self.min_lease_s = MIN_BUCKET_LEASE_S if self._is_bucket else 0.0
        self._root = root.rstrip("/")
        self.box = secrets.token_hex(8)
        self._numbers: Counter[str] = Counter()  # reader -> files written
        self._due: dict[str, bytes] = {}  # path -> contents still to be written
        self._read: dict[str, float] = {}  # removed path that may still be listed -> when
        self._can_remove = True  # until the store has refused it
        self._torn: dict[str, float] = {}  # incomplete path -> when it was first seen
        self._received: Counter[str] = Counter()  # writer -> files received without a gap
        self._beyond: dict[str, dict[int, float]] = {}  # writer -> number after a gap -> arrival
        self.torn = 0  # files that never became complete
        self.fault = ""  # the last poll's read error, if any

    # -- Message files ---------------------------------------------------------------------------

    def write(self, posts: dict[str, list[Message]]) -> None:
        """Write one file per reader, and retry the files of earlier failed calls."""
        for reader, messages in posts.items():
            self._numbers[reader] += 1
            path = f"{self._root}/{reader}/{self.box}-{self._numbers[reader]:012}"
            self._due[path] = encode_letter(messages)
        if not self._due:
            return
        try:
            self._fs.pipe(self._due)
        except FileNotFoundError:  # this file system needs the folders to exist
            for box in {path.rpartition("/")[0] for path in self._due}:
                self._make_folder(box)
            self._fs.pipe(self._due)
        self._due = {}

    @property
    def due(self) -> bool:
        """Whether any files are waiting to be written."""
        return bool(self._due)

    def _make_folder(self, path: str) -> None:
        """Create a folder for this user alone, or for the group if it may write to the mailbox."""
        with suppress(FileExistsError):
            self._fs.mkdir(path, create_parents=False)
            if "file" in self._fs.protocol:
                is_for_group = path != self._root and os.stat(self._root).st_mode & stat.S_IWGRP
                with suppress(PermissionError):  # a file system without modes
                    os.chmod(path, os.stat(path).st_mode & ~(0o007 if is_for_group else 0o077))

    def forget(self) -> None:
        """Discard the files that are waiting to be written."""
        self._due = {}

    def read(self) -> list[tuple[str, list[Message]]]:
        """Read and remove new files, and return (writer, messages) for each in order."""
        now_s = time.monotonic()
        self.fault = ""
        sizes = {path: size for path, size in self._list_inbox() if _is_letter(path)}
        self._read = {path: at_s for path, at_s in self._read.items() if path in sizes}
        self._remove_leftover(now_s)
        fresh = sorted(sizes.keys() - self._read, key=lambda path: path[-12:])[:MAX_FILES_PER_POLL]
        if not fresh:
            return []
        small = [path for path in fresh if sizes[path] <= MAX_BYTES]
        # Without ``start``, s3fs asks for the size of each file first.
        found = self._fs.cat(small, on_error="return", start=0) if small else {}
        received = []
        done = []
        for path in fresh:
            letter = found.get(path, b"")
            if isinstance(letter, Exception):
                if not isinstance(letter, FileNotFoundError):  # a stale listing is no error
                    self.fault = f"{path}: {type(letter).__name__}: {letter}"
                letter = b""
            messages = decode_letter(letter)
            if messages is not None:
                received.append((_basename(path)[:16], messages))
                self._record_arrival(_basename(path)[:16], int(path[-12:]), now_s)
            elif now_s - self._torn.setdefault(path, now_s) < TORN_S:
                continue
            else:
                self.torn += 1
            self._torn.pop(path, None)
            done.append(path)
        self._read |= dict.fromkeys(done, now_s)
        self._remove(done)
        return received

    def _list_inbox(self) -> list[tuple[str, int]]:
        """List this process's inbox, and create it if it is missing.

        An NFS client remembers for up to a minute that a folder is missing, unless it creates the
        folder itself. In a bucket, listing a missing folder costs a second request.
        """
        entries = self._list(self.box)
        if entries is None:
            with suppress(FileNotFoundError):  # the mailbox does not exist yet
                if self._is_bucket:
                    self._fs.pipe_file(f"{self._root}/{self.box}/{MARKER}", b"")
                else:
                    self._make_folder(f"{self._root}/{self.box}")
        return entries or []

    def _remove_leftover(self, now_s: float) -> None:
        """Remove one file that is still listed. s3fs hides the errors of removing several."""
        path = next(iter(self._read), None)  # the oldest
        if path is None or not self._can_remove or now_s < self._read[path] + REMOVAL_S:
            return
        del self._read[path]
        self._read[path] = now_s
        try:
            self._fs.rm_file(path)
        except FileNotFoundError:
            return  # only the listing was stale
        except OSError as error:
            self._can_remove = False
            log.warning(
                "%s: message files cannot be deleted (%s), so they pile up and slow the run down. "
                "Allow this process to delete files there.",
                self.address,
                error,
            )

    def _record_arrival(self, writer: str, number: int, now_s: float) -> None:
        beyond = self._beyond.setdefault(writer, {})
        if number > self._received[writer]:
            beyond[number] = now_s
        while beyond.pop(self._received[writer] + 1, None) is not None:
            self._received[writer] += 1

    def lost(self, after_s: float) -> bool:
        """Return whether a file is still missing ``after_s`` after a later one arrived.

        Each gap is reported once.
        """
        found = False
        now_s = time.monotonic()
        for writer, beyond in self._beyond.items():
            if beyond and now_s > min(beyond.values()) + after_s:
                found = True
                self._received[writer] = max(beyond)
                beyond.clear()
        return found

    def trial(self) -> float:
        """Return the store's latency in seconds, measured by writing to this process's own inbox.

        Raises:
            ConfigError: A written file does not appear.
        """
        took_s = TRIAL_S
        for _ in range(TRIALS):
            start_s = time.monotonic()
            self.write({self.box: [(b"", [])]})
            while not self.read():
                if time.monotonic() > start_s + TRIAL_S:
                    raise ConfigError(f"{self.address}: what is written there cannot be read back")
                time.sleep(TRIAL_POLL_S)
            took_s = min(took_s, time.monotonic() - start_s)
        return took_s

    def waiting(self, box: str) -> list[str]:
        """Return the paths of the message files in the inbox ``box``."""
        return [path for path, _ in self._list(box) or [] if _is_letter(path)]

    def clear(self, box: str) -> None:
        """Remove the inbox ``box`` and its message files."""
        marker = [f"{self._root}/{box}/{MARKER}"] if self._is_bucket else []
        self._remove(self.waiting(box) + marker)
        with suppress(Exception):  # the store has no folders, or the folder is not empty
            self._fs.rmdir(f"{self._root}/{box}")

    def begin(self) -> None:
        """Create the mailbox, and remove the inboxes of earlier processes."""
        self._make_folder(self._root)
        for path, _ in self._list("") or []:
            if BOX.fullmatch(_basename(path)):
                self.clear(_basename(path))

    def _list(self, box: str) -> list[tuple[str, int]] | None:
        """Return the paths and sizes in a folder, or None if it is missing."""
        try:
            return [
                (entry["name"], entry["size"] or 0)
                for entry in self._fs.ls(f"{self._root}/{box}".rstrip("/"), detail=True)
            ]
        except FileNotFoundError:
            return None

    def _remove(self, paths: list[str]) -> None:
        with suppress(FileNotFoundError):
            if paths:
                self._fs.rm(paths)

    # -- The lease ---------------------------------------------------------------------------------

    def lease(self) -> Lease | None:
        """Return the current lease, or None if it is absent or unreadable."""
        for _ in range(LEASE_TRIALS):
            try:
                text = self._fs.cat_file(f"{self._root}/lease", start=0)
                return msgspec.json.decode(text, type=Lease)
            except FileNotFoundError:
                self._forget_absence()
                return None
            except msgspec.MsgspecError:  # it is being written
                time.sleep(TRIAL_POLL_S)
        return None

    def _forget_absence(self) -> None:
        """Open the nearest existing folder, so that an NFS client looks for the lease afresh."""
        folder = self._root
        while folder and not self._is_bucket:
            try:
                self._fs.ls(folder, detail=False)
            except FileNotFoundError:
                folder = folder.rpartition("/")[0]
            except PermissionError:  # a parent may be traversed, but not listed
                return
            else:
                return

    def take(self, lease: Lease) -> None:
        """Overwrite the current lease."""
        path = f"{self._root}/lease"
        text = msgspec.json.encode(lease)
        try:
            self._fs.pipe_file(path, text)
        except FileNotFoundError:  # the whole mailbox was removed
            self._make_folder(self._root)
            self._fs.pipe_file(path, text)

    def release(self) -> None:
        """Remove the lease."""
        self._remove([f"{self._root}/lease"])


def _basename(path: str) -> str:
    return path.rpartition("/")[2]


def _is_letter(path: str) -> bool:
    return LETTER.fullmatch(_basename(path)) is not None


def identify_holder(lease: Lease) -> tuple[str, str, int]:
    """Return the fields of a lease that identify its holder."""
    return lease.box, lease.run, lease.incarnation
