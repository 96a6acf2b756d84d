"""Gives a process of ``offbeat launch --ddp`` what torchrun would, and takes its script over.

The machines connect when the script calls ``init_process_group``. A group that spans machines is
then a ``LinkGroup``, and a group within one machine has the script's own back end. With the method
"ddp" on real hosts, all groups have that back end, and the links only notice a lost machine.
"""

import atexit
import inspect
import itertools
import os
import signal
import socket
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.core.interfaces import GLOO_VARIABLE, find_interface
from offbeat.core.logs import log
from offbeat.runtime.distributed.peers.disk.attempts import (
    FINAL_CODE,
    INTERRUPTED,
    STOP_SIGNAL,
    read_line,
    write_line,
)
from offbeat.runtime.distributed.peers.fleet.driven import find_emulation
from offbeat.runtime.distributed.peers.group import run_links
from offbeat.runtime.distributed.peers.group.parcels import (
    Courier,
    FollowingCourier,
    LeadingCourier,
)
from offbeat.runtime.distributed.peers.group.process_group import BACKEND, LinkGroup
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.reporting.journal import Joined, journal
from offbeat.runtime.distributed.torch_internals import (
    ignore_object_sizes,
    replace_process_groups,
    wrap_attribute,
)
from offbeat.runtime.launch.copies.exchange import exchange_files
from offbeat.runtime.launch.copies.finished import note_interruption
from offbeat.runtime.launch.script_log import log_failure
from offbeat.runtime.network.transport.keys import loopback
from offbeat.runtime.run.printed_metrics import MetricReader
from offbeat.runtime.unchanged.patch import get_script, take_over
from offbeat.runtime.unchanged.records import ScriptRecords

# In the machine's store:
COURIER_KEY, MASTER_KEY, FILES_KEY = "offbeat/courier", "offbeat/master", "offbeat/files"
WAIT = timedelta(days=1)  # for the machine's first process, which has its own limit


class UnchangedProcess:
    """One rank of an unchanged script. Create it just before the script runs."""

    def __init__(self, launch: LaunchSettings) -> None:
        self._launch = launch
        self._is_leader = launch.process_index == 0
        self._rank = launch.first_rank + launch.process_index
        self._store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        self._store.set_timeout(WAIT)
        self._links: run_links.RunLinks | None = None
        self._courier: Courier | None = None
        self._starts = itertools.count()
        self._groups: Counter[tuple[int, ...]] = Counter()  # how many there have been, by ranks
        self._reader: MetricReader | None = None
        self._has_failed = False
        self._pid = os.getpid()
        find_emulation(launch)  # before anything reads the clock
        if launch.has_driver:
            journal.open(Path(launch.scratch), launch.process_index)
        atexit.register(self._finish)  # first, so that it follows the script's own handlers
        self._supervision = None
        if launch.is_ported_ddp:
            self._records = ScriptRecords(launch)
        else:
            script = take_over(launch)
            self._records, self._supervision = script.takeover.records, script.supervision
        self._patch_torch()
        signal.signal(signal.SIGINT, self._on_interrupt)
        if launch.metric and not self._rank:
            self._reader = MetricReader(launch.metric, self._records.add_evaluation)
            self._reader.watch_streams()

    def _patch_torch(self) -> None:
        launch = self._launch
        wrap_attribute(dist.distributed_c10d, "init_process_group", self._start_default_group)
        dist.init_process_group = dist.distributed_c10d.init_process_group
        for name in "spawn", "start_processes":
            wrap_attribute(torch.multiprocessing, name, self._refuse_own_launcher)
        if not launch.uses_own_backend:
            own = range(launch.first_rank, launch.first_rank + launch.processes[launch.index])
            replace_process_groups(BACKEND, self._make_group, lambda ranks: bool({*ranks} - {*own}))
        if not launch.needs_all_machines:  # a lost rank's size may go with a copy of other bytes
            ignore_object_sizes()
        if launch.maps_devices:
            from offbeat.runtime.launch.devices import map_devices

            map_devices(int(os.environ["LOCAL_WORLD_SIZE"]), announces=not self._rank)

    def _on_interrupt(self, number: int, frame: FrameType | None) -> None:
        """Handle Ctrl-C for a script that has no handler of its own for it."""
        if callable(signal.getsignal(signal.SIGTERM)):  # that one probably saves
            signal.raise_signal(signal.SIGTERM)
            return
        if self._supervision is not None:
            get_script().is_abandoned = True
        note_interruption(self._launch)
        raise KeyboardInterrupt

    def _receive_files(self) -> None:
        """Let all hosts have the files that an earlier attempt has written on any of them."""
        if self._is_leader:
            self._store.set(FILES_KEY, "found" if exchange_files(self._launch) else "")
        if self._store.get(FILES_KEY) and self._supervision is not None:
            self._supervision.is_repeat = True

    def _refuse_own_launcher(self, start: Callable[..., Any], *given: Any, **named: Any) -> Any:
        if self._courier is None:
            raise ConfigError(
                "--ddp: the script starts its ranks itself, but offbeat launch starts them as "
                "torchrun does. Pass the script its options for torchrun, or run it with python "
                "and add the line offbeat.patch_ddp()."
            )
        return start(*given, **named)

    # -- Process groups ----------------------------------------------------------------------------

    def _start_default_group(self, start: Callable[..., None], *given: Any, **named: Any) -> None:
        """Replace the script's rendezvous, whatever address it has."""
        arguments = inspect.signature(start).bind(*given, **named).arguments
        place = {"rank": self._rank, "world_size": self._launch.world_size}
        for name, value in place.items():
            if arguments.get(name, -1) not in (-1, value):
                raise ConfigError(
                    f"--ddp: the script passes {name}={arguments[name]} to init_process_group(), "
                    f"but this process has {value}. Read RANK and WORLD_SIZE, as under torchrun."
                )
        if self._courier is None:
            self._courier = self._lead_machine() if self._is_leader else self._follow_leader()
            if self._supervision is not None:
                self._supervision.courier = self._courier
        store: dist.Store = self._store.clone()
        if self._launch.uses_own_backend:
            store = self._connect_to_master()
        store = dist.PrefixStore(f"start {next(self._starts)}", store)
        start(**arguments | place | {"init_method": None, "store": store})

    def _lead_machine(self) -> Courier:
        launch = self._launch
        greeting = self._open_master() if launch.uses_own_backend and not launch.index else ""
        self._links = links = run_links.RunLinks(launch, run_links.Greeting(greeting))
        if self._supervision is not None and launch.timing is None:
            links.ending.save_state = self._supervision.last_state.save
        run_links.opened.append(links)
        courier = LeadingCourier(launch, links)
        journal.wait_for_start()
        links.connect()
        journal.note(Joined)
        self._store.set(MASTER_KEY, links.greetings[0])
        self._store.set(COURIER_KEY, courier.address)
        courier.accept_followers()
        return courier

    def _follow_leader(self) -> Courier:
        return FollowingCourier(self._launch, self._store.get(COURIER_KEY).decode())

    def _make_group(self, ranks: Sequence[int], store: dist.Store, timeout: timedelta) -> LinkGroup:
        assert self._courier is not None
        self._groups[tuple(ranks)] += 1
        name = f"{zlib.crc32(repr(ranks).encode())}-{self._groups[tuple(ranks)]}"
        return LinkGroup(self._courier, ranks, name, store, timeout)

    def _open_master(self) -> str:
        """Host the store of all ranks, as torchrun's first node does, and return its port."""
        launch, address = self._launch, self._launch.computers[0]
        is_local = all(map(loopback, launch.endpoints))
        if not is_local:
            log.warning(
                "offbeat: ddp is PyTorch's own, on the script's back end. Its traffic is not "
                "encrypted, and its ports admit anyone who can reach them."
            )
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        listener = socket.create_server((address if is_local else "", 0), family=family)
        port = listener.getsockname()[1]
        self._master = dist.TCPStore(
            address, port, is_master=True, master_listen_fd=listener.detach()
        )
        return str(port)

    def _connect_to_master(self) -> dist.Store:
        launch, port = self._launch, self._store.get(MASTER_KEY).decode()
        os.environ |= {"MASTER_ADDR": launch.computers[0], "MASTER_PORT": port}
        # By default gloo takes the address of the host's name, which is often a loopback address.
        own = socket.getaddrinfo(launch.computers[launch.index], None)
        if interface := next(filter(None, (find_interface(str(one[4][0])) for one in own)), ""):
            os.environ.setdefault(GLOO_VARIABLE, interface)
        return dist.TCPStore(launch.computers[0], int(port))

    # -- The end -----------------------------------------------------------------------------------

    @contextmanager
    def running(self) -> Iterator[None]:
        """Return the context of the script. If that fails, it ends all ranks."""
        try:
            if self._launch.copy:
                self._receive_files()
            try:
                yield
            except SystemExit as error:
                if error.code:
                    raise
            self._end_training()
        except BaseException as error:
            self._fail(error)
            raise

    def _fail(self, error: BaseException) -> None:
        self._has_failed, links = True, self._links
        if links is None:
            return
        if self._launch.uses_own_backend and isinstance(error, RuntimeError):
            links.wait_for_cause()  # gloo's and NCCL's errors name no machine
        # It may lack rank 0's file. A distributed checkpoint's error is no Exception.
        if links.losses.suspected and not isinstance(error, KeyboardInterrupt):
            links.ending.save_state(lambda: None)
        why = str(error) if isinstance(error, OffbeatError) else repr(error)
        links.announce_failure(getattr(error, "exit_code", 1), why)

    def _end_training(self) -> None:
        if self._launch.is_ported_ddp:
            return
        script = get_script()
        if script.is_abandoned:  # it has caught the KeyboardInterrupt
            self._fail(KeyboardInterrupt())
            sys.last_value = KeyboardInterrupt()  # exit handlers must not wait for other machines
            return
        if script.has_backward and not journal.has_trained and not script.takeover.is_ddp:
            raise ConfigError(
                "--ddp: the script has trained without DistributedDataParallel, so nothing was "
                "taken over. If it averages its gradients itself, pass --algorithm ddp."
            )
        script.close_unless_failing()

    def _finish(self) -> None:
        if os.getpid() != self._pid:  # a fork of the script
            return
        if self._courier is not None and not (self._has_failed and self._is_leader):
            self._courier.close()
        scratch = Path(self._launch.scratch)
        problem = None if self._has_failed else self._find_metric_problem()
        is_finished = not (self._has_failed or read_line(scratch / STOP_SIGNAL, int))
        is_finished &= read_line(scratch / FINAL_CODE, int) != INTERRUPTED
        try:
            if (links := self._links) is not None:
                links.wait_for_others()
                is_finished &= not links.ending.has_begun
                if is_finished and 0 in links.losses.suspected:  # which usually saves the model
                    links.ending.save_state(lambda: None)
            losses = {} if self._supervision is None else self._supervision.summarize_losses()
            self._records.close(is_finished, losses)
        finally:
            if self._links is not None:
                self._links.close()
        if problem is not None:
            log_failure(problem)
            sys.stderr.write(f"offbeat: {problem}\n")
            write_line(scratch / FINAL_CODE, problem.exit_code)

    def _find_metric_problem(self) -> ConfigError | None:
        try:
            if self._reader is not None:
                self._reader.check_matched()
        except ConfigError as error:
            return error
        return None
