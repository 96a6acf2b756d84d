"""Gives every host the files that the script has finished on any of them, before it starts again.

The machines do that themselves, over their encrypted links. So it needs no attached command.
"""

import itertools
import math
import os
import shutil
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from offbeat.core.errors import PeerError, StorageError
from offbeat.core.logs import log
from offbeat.runtime.distributed.peers.group.parcels import (
    Address,
    Bytes,
    Exchange,
    LeadingCourier,
    Parcel,
)
from offbeat.runtime.distributed.peers.group.run_links import Greeting, RunLinks, ScriptsHaveBegun
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.launch.copies.lists import (
    CopyLists,
    Version,
    Versions,
    encode_list,
    parse_list,
    remove_file,
)

CHUNK_BYTES = 2**24
MAX_NAMED = 3


class Inventory(msgspec.Struct):
    """The files that were ``written`` in a copy, the ``finished`` ones, and the ``received``."""

    identity: str = ""  # "" on a machine that works in another's copy
    written: list[str] = []
    finished: Versions = {}
    received: Versions = {}


class Transfer(NamedTuple):
    """A file that goes from the rank ``source`` to the ``receivers``."""

    place: str
    version: Version
    source: int
    receivers: list[int]


def list_deleted(inventory: Inventory, inventories: Mapping[int, Inventory]) -> set[str]:
    """Return the received files of a copy that the script has deleted where they came from."""
    held = {one.identity: {*one.written, *one.received} for one in inventories.values()}
    received = inventory.received.items()
    return {p for p, one in received if one.origin and p not in held.get(one.origin, {p})}


def plan_transfers(inventories: Mapping[int, Inventory]) -> list[Transfer]:
    """Return the transfers that give all copies the newest finished version of each file."""
    newest: dict[str, tuple[Version, int]] = {}
    for rank, one in inventories.items():
        deleted = list_deleted(one, inventories)
        for place, version in (one.received | one.finished).items():
            if place not in deleted and (place not in newest or version.is_newer(newest[place][0])):
                newest[place] = version, rank
    written = {rank: set(one.written) for rank, one in inventories.items() if one.identity}
    transfers = []
    for place, (version, source) in sorted(newest.items()):
        receivers = [
            rank
            for rank, own in written.items()
            if place not in own and version.is_newer(inventories[rank].received.get(place))
        ]
        transfers += [Transfer(place, version, source, receivers)] if receivers else []
    return transfers


class FileExchange:
    """One machine's part. ``lists`` is None if it works in another machine's copy."""

    def __init__(self, launch: LaunchSettings, links: RunLinks, lists: CopyLists | None) -> None:
        self._lists = lists
        self._courier = LeadingCourier(launch, links, serves_followers=False)
        self._ranks = list(itertools.accumulate(launch.processes[:-1], initial=0))

    def run(self, own: Inventory) -> bool:
        """Exchange the files, and return whether the script has written any."""
        courier, lists = self._courier, self._lists
        found = courier.gather("inventories", self._ranks, encode_list(own))
        inventories = {rank: parse_list(data, Inventory) for rank, data in found.items()}
        origins = {}
        for number, transfer in enumerate(plan_transfers(inventories)):
            if transfer.source == courier.rank:
                self._send(f"file {number}", transfer)
            elif courier.rank in transfer.receivers:
                self._receive(f"file {number}", transfer)
                origins[transfer.place] = inventories[transfer.source].identity
        if lists is not None:
            for place in list_deleted(own, inventories):
                remove_file(lists.root, lists.root / place)
            _get_arriving(lists).mkdir(exist_ok=True)
            _get_arriving(lists).rename(lists.incoming)
            lists.adopt_incoming(origins)
            self._report(list(origins), "received %s from other hosts")
            unfinished = set(own.written) - own.finished.keys()
            self._report(
                sorted(unfinished),
                "keeps %s to itself, since the script may not have finished writing",
            )
        return any(one.finished or one.received for one in inventories.values())

    def _report(self, places: list[str], text: str) -> None:
        if places and self._lists is not None:
            names = [os.path.relpath(self._lists.root / place) for place in places[:MAX_NAMED]]
            more = f" and {len(places) - MAX_NAMED:,} more files" if len(places) > MAX_NAMED else ""
            name = self._courier.name_machine(self._courier.rank)
            log.warning("offbeat: %s %s.", name, text % (", ".join(names) + more))

    def _post(self, series: str, number: int, receivers: list[int], data: Bytes) -> None:
        rank = self._courier.rank
        parcels = [Parcel(Address(series, number, rank, to), series, data) for to in receivers]
        self._courier.send(Exchange(parcels, []), ())

    def _take(self, series: str, number: int, senders: list[int]) -> bytes:
        awaited = [Address(series, number, sender, self._courier.rank) for sender in senders]
        first, *_ = self._courier.receive(awaited, series, math.inf)
        assert first is not None
        return first.tobytes()

    def _send(self, series: str, transfer: Transfer) -> None:
        """Send a file's mode, its chunks, and an empty one. Each waits for the last to arrive."""
        assert self._lists is not None
        with (self._lists.root / transfer.place).open("rb") as file:
            mode = str(os.fstat(file.fileno()).st_mode & 0o777).encode()
            chunks = itertools.chain([mode], iter(lambda: file.read(CHUNK_BYTES), b""), [b""])
            for number, chunk in enumerate(chunks):
                self._post(series, number, transfer.receivers, np.frombuffer(chunk, np.uint8))
                self._take(series, number, transfer.receivers)

    def _receive(self, series: str, transfer: Transfer) -> None:
        assert self._lists is not None
        if os.path.isabs(transfer.place) or ".." in Path(transfer.place).parts:
            raise PeerError(f"{transfer.place} is not a file within the project's copy")
        numbers = itertools.count()

        def take_chunk() -> bytes:
            chunk = self._take(series, number := next(numbers), [transfer.source])
            self._post(series, number, [transfer.source], np.empty(0, np.uint8))
            return chunk

        path = _get_arriving(self._lists) / transfer.place
        path.parent.mkdir(parents=True, exist_ok=True)
        mode = int(take_chunk())
        with path.open("wb") as file:
            file.writelines(iter(take_chunk, b""))
        path.chmod(mode)
        os.utime(path, ns=(transfer.version.time_ns, transfer.version.time_ns))


def _get_arriving(lists: CopyLists) -> Path:
    return lists.incoming.with_suffix(".arriving")


def _take_inventory(lists: CopyLists) -> Inventory:
    if _get_arriving(lists).exists():  # an earlier exchange was cut off
        shutil.rmtree(_get_arriving(lists))
    lists.adopt_incoming({})  # what the command has brought from a host that is gone
    (written, received), listed = lists.classify(), lists.read_finished()
    finished = {place: one for place, one in written.items() if listed.files.get(place) == one}
    return Inventory(listed.identity, list(written), finished, received)


def exchange_files(launch: LaunchSettings) -> bool:
    """Exchange the files with all machines, and return whether the script has written any.

    Raises:
        StorageError: A file cannot be read or written.
        ComputeError: Another machine has failed.
    """
    lists = CopyLists(launch.copy, launch.copy_lists) if launch.copy_lists else None
    try:
        own = Inventory() if lists is None else _take_inventory(lists)
        links = RunLinks(launch, Greeting(for_files=True))
        exchange = FileExchange(launch, links, lists)
        with closing(links):
            try:
                links.connect()
            except ScriptsHaveBegun:  # this one alone has restarted, before its process group
                return bool(own.finished or own.received)
            has_files = exchange.run(own)
            links.wait_for_others()
        return has_files
    except OSError as error:
        raise StorageError(
            f"{launch.name} cannot exchange the script's files with the other hosts: {error}. If "
            "its disk is full, free some space."
        ) from None
