"""Every call that differs between Linux, macOS and Windows. No other module makes one.

Linux and macOS run everything. Windows runs the simulator, studies and reports, and the other
entry points call ``require_posix``. Features are detected by trying them, so the tests can remove
them on Linux.
"""

import ctypes
import inspect
import io
import math
import mmap
import multiprocessing.util
import os
import platform
import re
import select
import signal
import socket
import stat
import struct
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from itertools import pairwise, takewhile
from pathlib import Path
from types import FrameType, FunctionType, MethodType
from typing import IO, TYPE_CHECKING, Any, NamedTuple, NoReturn

from offbeat.core.errors import ConfigError

if TYPE_CHECKING:
    from multiprocessing.context import ForkContext, ForkServerContext, SpawnContext

try:
    import fcntl
    import resource
except ImportError:
    IS_POSIX = False
else:
    IS_POSIX = True

BUSY_FILE_S = 5.0  # how long Windows may refuse to replace or remove a file that is being read
BUSY_FILE_PAUSE_S = 0.02
PARENT_POLL_S = 0.2  # between two checks of the parent process, where the kernel does not watch it
KILLED_CODE = -9  # of a child process, after SIGKILL
SHORT_TEMP_FOLDER = "/tmp"
MAX_TEMP_FOLDER_BYTES = 56  # the whole path of a Unix socket has at most 103 bytes on macOS
MACOS_MAX_OPEN_FILES = 10240  # OPEN_MAX; the hard limit there is "unlimited", but cannot be set
OWN_CGROUPS = "/proc/self/cgroup"
OWN_MAPPINGS = "/proc/self/smaps"
OWN_THREADS = "/proc/self/task"
MAP_NORESERVE = 0x4000  # a flag of mmap(2) on Linux
LINUX_TCP_NOTSENT_LOWAT = 25  # a socket option that conda's builds of Python have no name for
MOUNTS = "/proc/self/mountinfo"
UNLIMITED_BYTES = 2**60  # version 1 of cgroups shows no limit as a larger number
CPU_INFO = "/proc/cpuinfo"
VECTOR_INSTRUCTIONS = ("avx512f", "avx2", "avx", "sve", "asimd")  # flags there, the widest first
ARGUMENTS_FIELD = 45  # arg_start in /proc/self/stat, counted from the field after the name
PR_SET_PDEATHSIG, PR_SET_NO_NEW_PRIVS = 1, 38  # options of prctl(2)
LANDLOCK_CREATE_RULESET, LANDLOCK_ADD_RULE, LANDLOCK_RESTRICT_SELF = 444, 445, 446  # system calls
LANDLOCK_GET_VERSION = LANDLOCK_PATH_BENEATH = 1
MIN_LANDLOCK_VERSION = 3  # of Linux 6.2; earlier ones cannot forbid truncation
# Writing, removing a folder or a file, making a folder, a file or a link, moving, and truncating.
LANDLOCK_CHANGES = sum(1 << bit for bit in (1, 4, 5, 7, 8, 12, 13, 14))
LANDLOCK_MAKE_FOLDER = 1 << 7
TRIM_THRESHOLD = -1  # parameters of mallopt(3)
MMAP_THRESHOLD = -3
MAX_THRESHOLD = 2**31 - 1
TOP_PAD = -2
ARENA_MAX = -8
THREAD_HEAP_BYTES = 2**26
CUDA_DRIVER = "libcuda.so.1"
RELAXED_CAPTURE_MODE = 2  # in CUDA's runtime, in its driver and in HIP
FD_SETSIZE = 1024  # ``select`` takes only descriptors below this
_TCP_RECEIVED = struct.Struct("=128xQ")  # tcpi_bytes_received in Linux's TCP_INFO
_TCP_SENT = struct.Struct("=200xQQ")  # tcpi_bytes_sent and tcpi_bytes_retrans


def require_posix(feature: str) -> None:
    """Raise ConfigError on Windows. ``feature`` names what the user asked for."""
    if not IS_POSIX:
        raise ConfigError(
            f"{feature} needs Linux or macOS. On Windows, run it inside WSL (wsl --install); "
            "the virtual engine, studies and reports work without it."
        )


@cache
def _find_c_function(name: str) -> Callable[..., int] | None:
    """Return a function of the C library, or None if this system lacks it."""
    return getattr(ctypes.CDLL(None), name, None) if IS_POSIX else None


# -- Files ---------------------------------------------------------------------------------------


def lock_file(path: Path) -> ExitStack:
    """Lock a file, which is created if it is missing, until the result is closed or we exit.

    Raises:
        BlockingIOError: The file is locked already.
        OSError: The file cannot be created.
    """
    with ExitStack() as held:
        if IS_POSIX:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
            held.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        else:
            import filelock

            # A lock on Windows also blocks readers, so it must not be on a file with contents.
            lock = filelock.FileLock(path.with_suffix(".lock"), timeout=0, thread_local=False)
            try:
                held.enter_context(lock)
            except filelock.Timeout:
                raise BlockingIOError(f"{path} is locked") from None
        return held.pop_all()


def lock_descriptor(descriptor: int, *, wait: bool) -> None:
    """Lock an open file or folder until it is closed. Not on Windows.

    Raises:
        BlockingIOError: It is locked already, and ``wait`` is false.
    """
    fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)


def read_core_wait_s() -> float:
    """Return for how long the main thread has waited for a core; 0 if the system does not tell."""
    try:
        with open("/proc/self/schedstat", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) / 1e9
    except OSError:
        return 0.0


def sync_file(descriptor: int) -> None:
    """Force an open file's contents to the disk."""
    os.fsync(descriptor)
    if IS_POSIX and (full_sync := getattr(fcntl, "F_FULLFSYNC", None)):
        # On macOS, fsync leaves the data in the drive's cache. Network drives reject this call.
        with suppress(OSError):
            fcntl.fcntl(descriptor, full_sync)


def sync_folder(folder: Path) -> None:
    """Force the names in a folder to the disk. Windows cannot open a folder, and skips this."""
    if IS_POSIX:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def replace_file(source: Path, target: Path) -> None:
    """Rename ``source`` over ``target`` atomically, even if another process is reading it."""
    _retry_while_open(lambda: os.replace(source, target))


def remove_file(path: Path) -> None:
    """Remove a file if it exists, even if another process is reading it."""
    _retry_while_open(lambda: path.unlink(missing_ok=True))


def _retry_while_open(change: Callable[[], None]) -> None:
    """Call ``change``. Windows refuses it while a viewer or a virus scanner has the file open."""
    end_s = time.monotonic() + BUSY_FILE_S
    while True:
        try:
            return change()
        except PermissionError:
            if IS_POSIX or time.monotonic() > end_s:
                raise
        time.sleep(BUSY_FILE_PAUSE_S)


def replace_reserved_characters(name: str) -> str:
    """Return a file name with "_" for each character that only Windows forbids in it."""
    return name if IS_POSIX else re.sub(r'[<>:"|?*]|[. ]$', "_", name)


def escape_unencodable_output() -> None:
    """Never fail on a character that the output lacks, as in a pipe on Windows."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")


def is_own_file(path: Path) -> bool:
    """Return whether ``path``, or the link if it is one, belongs to this user. Not on Windows."""
    return path.lstat().st_uid == os.getuid()


def open_anonymous_file() -> IO[bytes]:
    """Return a file in memory, or else a temporary one. ``find_file_path`` has its path."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("offbeat"), "r+b")
    return tempfile.NamedTemporaryFile(prefix="offbeat-")


def find_file_path(file: IO[bytes]) -> str:
    """Return the path by which this user's other processes can open a file, while it is open."""
    return file.name if isinstance(file.name, str) else f"/proc/{os.getpid()}/fd/{file.fileno()}"


def find_descriptor_path(descriptor: int) -> str:
    """Return a link to the file or folder that this process has open, on Linux."""
    return f"/proc/self/fd/{descriptor}"


def _call_linux(name: str, *arguments: int | bytes | None) -> int:
    """Call a C function whose integers are as wide as pointers; -1 on any other system."""
    function = _find_c_function(name) if sys.platform == "linux" else None
    values = [ctypes.c_long(one) if isinstance(one, int) else one for one in arguments]
    return -1 if function is None else function(*values)


@cache
def can_restrict_writes() -> bool:
    """Return whether this system has Landlock, by which a process gives up rights of its own."""
    version = _call_linux("syscall", LANDLOCK_CREATE_RULESET, None, 0, LANDLOCK_GET_VERSION)
    return version >= MIN_LANDLOCK_VERSION


def restrict_writes(folders: Sequence[Path], makes_folders: bool = False) -> None:
    """Let this thread and all that it starts write only in ``folders``, if the system can.

    With ``makes_folders``, they may still make folders anywhere.
    """
    if not can_restrict_writes():
        return
    changes = LANDLOCK_CHANGES & ~LANDLOCK_MAKE_FOLDER if makes_folders else LANDLOCK_CHANGES

    def call(name: str, *arguments: int | bytes) -> int:
        if (result := _call_linux(name, *arguments)) < 0:
            raise OSError(f"Landlock cannot restrict writes: {name}({arguments[0]!r}) has failed")
        return result

    rules = call("syscall", LANDLOCK_CREATE_RULESET, struct.pack("=Q", changes), 8, 0)
    for folder in filter(os.path.isdir, folders):
        descriptor = os.open(folder, os.O_PATH)
        rule = struct.pack("=Qi", changes, descriptor)
        call("syscall", LANDLOCK_ADD_RULE, rules, LANDLOCK_PATH_BENEATH, rule, 0)
        os.close(descriptor)
    call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    call("syscall", LANDLOCK_RESTRICT_SELF, rules, 0)
    os.close(rules)


def make_socket_folder() -> str:
    """Create a private temporary folder whose path is short enough for Unix sockets."""
    parent = tempfile.gettempdir()
    if len(os.fsencode(parent)) > MAX_TEMP_FOLDER_BYTES:
        parent = SHORT_TEMP_FOLDER
    return tempfile.mkdtemp(prefix="offbeat-", dir=parent)


# -- Processes -----------------------------------------------------------------------------------


def can_fork() -> bool:
    """Return whether a forked child can use torch and NumPy, which is so only on Linux.

    On macOS, system libraries such as Accelerate and Metal crash after a fork.
    """
    return _find_c_function("prctl") is not None


def get_child_context() -> "ForkContext | SpawnContext":
    """Return the multiprocessing context for a process that has no threads and no GPU state."""
    if can_fork():
        return multiprocessing.get_context("fork")
    return multiprocessing.get_context("spawn")


def fork_by_default() -> None:
    """Make fork the default of ``multiprocessing``, if possible. A script can still set another."""
    if can_fork():
        default: Any = multiprocessing.get_start_method.__self__  # type: ignore[attr-defined]
        default._default_context = multiprocessing.get_context("fork")


def get_pool_context(preload: Sequence[str]) -> "ForkServerContext | SpawnContext":
    """Return the multiprocessing context for any process. Linux imports ``preload`` only once."""
    if not can_fork():
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(preload))
    return context


def get_pipe_capacity() -> int:
    """Return how many bytes a multiprocessing pipe surely accepts while nobody reads it."""
    return 2**15 if can_fork() else 2**12  # macOS and Windows buffer 8 KiB


def exit_with_parent(parent: int) -> None:
    """Have this process killed when its parent, with that pid, is gone. Not on Windows."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_S)
        os._exit(1)

    if prctl := _find_c_function("prctl"):
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)
    else:
        threading.Thread(target=watch, name="parent-watch", daemon=True).start()


def detach_from_parent_files(keep: int) -> None:
    """In a forked child, stop sharing open files with the parent, except the descriptor ``keep``.

    Regular files are opened again, so that they have their own position and none of the parent's
    locks. Sockets and pipes are closed, so that their other ends notice when the parent's close.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor <= 2 or descriptor == keep:
            continue
        try:
            mode = os.fstat(descriptor).st_mode
        except OSError:  # that of the listing itself
            continue
        if stat.S_ISREG(mode):
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
            reopened = os.open(f"/proc/self/fd/{descriptor}", flags)
            os.lseek(reopened, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(reopened, descriptor, inheritable=False)
            os.close(reopened)
        elif stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode):
            os.dup2(null, descriptor, inheritable=False)
    os.close(null)


def fork_process(prepare_child: Callable[[], None]) -> int:
    """Fork, and return the child's pid, or 0 in the child. Only where ``can_fork``.

    The child calls ``prepare_child`` before a signal can reach a handler that it has inherited.
    """
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        pid = os.fork()
        if not pid:
            prepare_child()
        return pid
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def poll_child(pid: int) -> int | None:
    """Reap a child and return its code as ``Popen.returncode`` has it; None while it runs."""
    ended, status = os.waitpid(pid, os.WNOHANG)
    return os.waitstatus_to_exitcode(status) if ended else None


def wait_for_any_child() -> None:
    """Return once some child has ended, without reaping it; at once if the system cannot tell."""
    if hasattr(os, "waitid"):
        with suppress(ChildProcessError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)


def exit_interpreter(code: int) -> NoReturn:
    """Shut Python down as at the end of a program, but without returning to the callers.

    It waits for threads, runs the exit handlers, and destroys the modules' objects, which flushes
    open files. The ``finally`` blocks that a forked child has inherited from its parent do not run.
    """
    ctypes.pythonapi.Py_Exit(code)
    raise AssertionError("Py_Exit has returned")


def skip_inherited_destructors() -> None:
    """In a forked child, do not destroy at exit the C++ objects of the parent's libraries.

    For torch, that takes half a second and copies 100 MB. The exit handlers of libraries that the
    child loads itself still run, and C's files are still flushed.
    """
    on_exit, at_exit = _find_c_function("on_exit"), _find_c_function("__cxa_atexit")
    if on_exit and at_exit:  # the handlers run in reverse order
        on_exit(_find_c_function("_exit"), None)
        at_exit(_find_c_function("fflush"), None, None)


def call_at_exit_of_child(handler: Callable[[], object]) -> None:
    """In a child of ``multiprocessing``, call a handler at exit, after those of ``atexit``.

    A forked child drops the exit handlers of its parent's imports, and with them the one that runs
    every ``weakref.finalize``. A spawned child keeps them, so a second call must be harmless.
    """
    if multiprocessing.parent_process() is not None:
        multiprocessing.util.Finalize(None, handler, exitpriority=0)


class _LeakReportMuter:
    """Redirects standard error from its own destruction until the C library's exit handlers."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)  # no module is left when it is destroyed
        names = "open", "dup", "dup2", "close", "__cxa_atexit"
        self._functions = [self._libc[name] for name in names]
        self._null = os.fsencode(os.devnull), os.O_WRONLY

    def __call__(self) -> None:
        """Do nothing. Being callable lets it be a fork handler, which outlives all modules."""

    def __del__(self) -> None:
        open_file, dup, dup2, close, at_exit = self._functions
        original = dup(2)
        dup2(open_file(*self._null), 2)
        at_exit(dup, original, None)  # runs second, and takes the lowest free number, which is 2
        at_exit(close, 2, None)


@cache
def mute_leak_reports() -> None:
    """Discard what extension modules print once Python has shut down, here and in all forks.

    At that point nanobind, which Triton uses, lists every object that has not been collected. The
    output of exit handlers and destructors, whether of Python or of C++, still appears.
    """
    if _find_c_function("__cxa_atexit"):
        call_after_fork(_LeakReportMuter())


def list_descriptors() -> set[int]:
    """Return the descriptors that this process has open. Not on Windows."""
    listed = map(int, os.listdir("/dev/fd"))  # includes that of the listing, which is closed by now
    return {number for number in listed if os.path.lexists(f"/dev/fd/{number}")}


def replace_descriptors(sources: Mapping[int, int], keep: Set[int]) -> None:
    """Make each key of ``sources`` a copy of its value, and close all others except ``keep``."""
    first_free = max(sources, default=0) + 1
    copies = {
        number: fcntl.fcntl(source, fcntl.F_DUPFD, first_free) for number, source in sources.items()
    }
    for number, copy in copies.items():
        os.dup2(copy, number)
    for number in list_descriptors() - sources.keys() - keep:
        os.close(number)


def set_process_title(words: Sequence[str]) -> None:
    """Change the command line that ``ps`` shows, as far as the old one has room. Only on Linux."""
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    start, end = map(int, fields[ARGUMENTS_FIELD : ARGUMENTS_FIELD + 2])
    if start < end:  # some sandboxes show zeros
        title = b"\0".join(map(os.fsencode, words))[: end - start - 1]
        ctypes.memmove(start, title.ljust(end - start, b"\0"), end - start)


def make_unix_socket() -> socket.socket:
    """Return a stream socket whose address is a path. Not on Windows."""
    return socket.socket(socket.AF_UNIX)


def leave_process_group() -> None:
    """Stop receiving the terminal's Ctrl-C together with the parent. Not on Windows."""
    os.setpgid(0, 0)


def start_session() -> None:
    """Lead a new session and process group, which have no terminal. Not on Windows."""
    os.setsid()


def kill_process_group(leader: int) -> None:
    """Kill what is left of the group that the process ``leader`` has made. Not on Windows."""
    with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
        os.killpg(leader, signal.SIGKILL)


def call_after_fork(function: Callable[[], object]) -> None:
    """Have every process that is forked from this one call ``function`` first."""
    if IS_POSIX:
        os.register_at_fork(after_in_child=function)


def signal_main_thread(number: int) -> None:
    """Send a signal to the main thread, which also wakes it from a sleep, except on Windows."""
    if IS_POSIX:
        signal.pthread_kill(threading.main_thread().ident or 0, number)
    else:
        signal.raise_signal(number)


class ThreadState(NamedTuple):
    """What the kernel knows of a thread."""

    is_sleeping: bool
    context_switches: int


def read_thread_states(name: str) -> dict[int, ThreadState] | None:
    """Return this process's threads with that name by their ids; None if the system cannot tell."""
    if not os.path.isdir(OWN_THREADS):
        return None
    states = {}
    for thread in os.listdir(OWN_THREADS):
        lines = _read_lines(Path(OWN_THREADS, thread, "status"))  # none if it has just ended
        fields = {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}
        if fields.get("Name") == name:
            switches = sum(int(fields[key]) for key in fields if key.endswith("ctxt_switches"))
            states[int(thread)] = ThreadState(fields["State"].startswith("S"), switches)
    return states


def list_ending_signals() -> list[signal.Signals]:
    """Return the signals of Ctrl-C, of a kill and, where there is one, of a closed terminal."""
    hangup = [signal.SIGHUP] if hasattr(signal, "SIGHUP") else []
    return [signal.SIGINT, signal.SIGTERM, *hangup]


def get_alarm_signal() -> signal.Signals:
    """Return the signal that ``set_alarm`` sends. Not on Windows."""
    return signal.SIGALRM


def set_alarm(seconds: float) -> None:
    """Send this process the alarm signal after ``seconds``; 0 cancels it. Not on Windows."""
    signal.setitimer(signal.ITIMER_REAL, seconds)


# -- Limits and memory ---------------------------------------------------------------------------


def raise_open_file_limit() -> int:
    """Raise the limit on open files to its maximum, and return the new limit. Not on Windows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return 2**20
    for wanted in (hard, max(soft, MACOS_MAX_OPEN_FILES)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return 2**20 if wanted == resource.RLIM_INFINITY else wanted
    return soft


def count_open_files() -> int:
    """Return how many descriptors this process has open, or a guess. Not on Windows."""
    try:
        return len(os.listdir("/dev/fd"))
    except OSError:
        return 64


def describe_processor() -> str:
    """Return the processor's architecture; on Linux also its name and vector instructions."""
    fields: dict[str, str] = {}
    with suppress(OSError), open(CPU_INFO, encoding="utf-8", errors="replace") as file:
        for line in takewhile(str.strip, file):  # the first core
            key, _, value = line.partition(":")
            fields[key.strip()] = value.strip()
    flags = fields.get("flags", fields.get("Features", "")).split()
    widest = [flag for flag in VECTOR_INSTRUCTIONS if flag in flags][:1]
    name = fields.get("model name") or fields.get("CPU part") or platform.system()
    return f"{name} ({', '.join([platform.machine(), *widest])})"


class MemoryLimit(NamedTuple):
    """A limit on a group of processes, and the bytes that they use and the kernel cannot drop."""

    total: int
    used: int


def read_container_memory_limits() -> list[int]:
    """Return the limits of this process's control groups and Slurm job, in bytes, if it has any."""
    return [limit.total for limit in _list_memory_limits()]


def find_free_memory() -> int:
    """Return the bytes of host memory that this process can still get, at most."""
    import psutil

    free = [max(limit.total - limit.used, 0) for limit in _list_memory_limits()]
    return min([psutil.virtual_memory().available, *free])


def _list_memory_limits() -> list[MemoryLimit]:
    by_folder = {
        folder: one for folder in _list_cgroups("memory") if (one := _read_cgroup_limit(folder))
    }
    limits = list(by_folder.values())
    if granted := _read_slurm_grant():
        # A site may let a job's group exceed what Slurm has granted.
        is_enforced = any(
            folder.name.startswith("job_") or one.total <= granted
            for folder, one in by_folder.items()
        )
        if not is_enforced:
            limits.append(MemoryLimit(granted, _measure_slurm_step()))
    return limits


def count_usable_cores() -> int:
    """Return how many cores this process's affinity mask and its control groups' quotas allow."""
    has_mask = hasattr(os, "sched_getaffinity")
    cores = len(os.sched_getaffinity(0)) if has_mask else os.cpu_count() or 1
    for folder in _list_cgroups("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # the other version's files, or "max"
                text = b" ".join((folder / name).read_bytes() for name in names)
                quota, period = map(int, text.split())
                if quota > 0:
                    cores = min(cores, math.ceil(quota / period))
    return cores


def _read_lines(path: str | Path) -> list[str]:
    """Return the lines of one of the kernel's files; none if this system lacks it."""
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return []


def _list_cgroups(controller: str) -> list[Path]:
    """Return the folders of this process's control group and of its visible ancestors."""
    own = {}  # by type of file system
    for line in _read_lines(OWN_CGROUPS):
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = Path(path)
    folders = []
    for line in _read_lines(MOUNTS):
        fields = [field.replace(r"\040", " ") for field in line.split(" ")]
        root, top, kind, options = fields[3], Path(fields[4]), fields[-3], fields[-1].split(",")
        if kind in own and (kind == "cgroup2" or controller in options):
            # A container has only its own part of the tree mounted.
            is_inside = own[kind].is_relative_to(root) and ".." not in own[kind].parts
            inner = own[kind].relative_to(root) if is_inside else Path()
            folders += [top / one for one in (inner, *inner.parents)]
    return folders


def _read_cgroup_limit(folder: Path) -> MemoryLimit | None:
    """Return a control group's limit, of either version. Cached files do not count as used."""

    def read_number(*names: str) -> int | None:
        words = [line for name in names for line in _read_lines(folder / name)]
        return next((int(word) for word in words if word.isdigit()), None)  # it may be "max"

    total = read_number("memory.max", "memory.limit_in_bytes")
    if total is None:
        return None
    pairs = (line.partition(" ") for line in _read_lines(folder / "memory.stat"))
    counts = {key: int(value) for key, _, value in pairs if value.isdigit()}
    total = min(total, counts.get("hierarchical_memory_limit", total))  # of hidden ancestors too
    if total >= UNLIMITED_BYTES:
        return None
    cached = sum(
        counts.get(f"total_{key}", counts.get(key, 0)) for key in ("active_file", "inactive_file")
    )
    used = read_number("memory.current", "memory.usage_in_bytes") or 0
    return MemoryLimit(total, max(used - cached, 0))


def _read_slurm_grant() -> int:
    """Return the bytes that Slurm has granted the job on this machine; 0 for all, or no job."""

    def read_number(name: str) -> int:
        value = os.environ.get(f"SLURM_{name}", "")
        return int(value) if value.isdecimal() else 0

    per_unit = [
        read_number(f"MEM_PER_{unit}") * read_number(f"{unit}S_ON_NODE") for unit in ("CPU", "GPU")
    ]
    return 2**20 * max(read_number("MEM_PER_NODE"), *per_unit)


def _measure_slurm_step() -> int:
    """Return the resident bytes of this job step. Pages that its processes share count once."""
    import psutil

    top = psutil.Process()
    with suppress(psutil.Error):
        top = next((one for one in top.parents() if one.name() == "slurmstepd"), top)
    used = 0
    for process in (top, *top.children(recursive=True)):
        with suppress(psutil.Error):  # it has ended
            try:
                memory = process.memory_full_info()
                used += getattr(memory, "pss", memory.rss)
            except psutil.AccessDenied:
                used += process.memory_info().rss
    return used


def get_address_space_limit() -> int | None:
    """Return the limit of ``ulimit -v`` in bytes, or None if there is none."""
    if not IS_POSIX:
        return None
    limit = resource.getrlimit(resource.RLIMIT_AS)[0]
    return None if limit == resource.RLIM_INFINITY else limit


def map_memory(nbytes: int) -> mmap.mmap:
    """Return a block of zeros that goes back to the system when it is dropped.

    It has huge pages if the system offers them, since those are filled several times faster.
    """
    block = mmap.mmap(-1, nbytes, access=mmap.ACCESS_COPY)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):  # the kernel has none
            block.madvise(mmap.MADV_HUGEPAGE)
    return block


class FileMapping(NamedTuple):
    """The addresses from ``start`` to ``end`` show the file ``path`` from ``offset`` on."""

    start: int
    end: int
    path: str
    offset: int


def list_file_mappings() -> list[FileMapping]:
    """Return this process's mappings that equal an existing file. Only Linux lists them."""
    mappings = []
    modified = set()
    for line in _read_lines(OWN_MAPPINGS):
        name, *fields = line.split(maxsplit=5)
        if not name.endswith(":"):
            start, end = (int(address, 16) for address in name.split("-"))
            mappings.append(FileMapping(start, end, "".join(fields[4:]), int(fields[1], 16)))
        elif name in ("Anonymous:", "Swap:") and int(fields[0]):  # pages were copied on write
            modified.add(mappings[-1])
    # The path of a file that was removed or replaced ends in " (deleted)".
    return [one for one in mappings if one not in modified and os.path.isfile(one.path)]


def map_file_privately(path: str, offset: int, nbytes: int) -> mmap.mmap:
    """Map a part of a file, which may exceed the memory. Writes stay in this process."""
    flags = mmap.MAP_PRIVATE | (MAP_NORESERVE if sys.platform == "linux" else 0)
    with open(path, "rb") as file:
        return mmap.mmap(file.fileno(), nbytes, flags, offset=offset)


def drop_mapped_pages(mapping: mmap.mmap) -> None:
    """Take an unchanged file's pages out of this process's resident memory, until it reads them."""
    if sys.platform == "linux":
        mapping.madvise(mmap.MADV_DONTNEED)


def release_freed_memory() -> None:
    """Ask glibc to return freed memory to the system, also from the middle of its heaps."""
    if (malloc_trim := _find_c_function("malloc_trim")) is not None:
        malloc_trim(0)


def retain_freed_memory() -> bool:
    """Ask glibc to keep freed memory for reuse from now on; return whether it agreed.

    By default it returns each large block to the system and faults a new one in, page by page, for
    the next array. That doubles the time of a round of a thousand nodes, or of a server step with
    25 million parameters. Memory freed before this call, such as while building graphs, is
    released.
    """
    mallopt = _find_c_function("mallopt")
    malloc_trim = _find_c_function("malloc_trim")
    if mallopt is None or malloc_trim is None:
        return False
    malloc_trim(0)
    return bool(mallopt(TRIM_THRESHOLD, MAX_THRESHOLD) and mallopt(MMAP_THRESHOLD, MAX_THRESHOLD))


def retain_memory_of_threads(share_heaps: bool = True) -> None:
    """Like ``retain_freed_memory``, for a process that allocates its models on other threads.

    glibc gives those threads heaps of 64 MiB, and returns each to the system once it is empty.
    Short-lived threads should not ``share_heaps``: each would fill another existing heap, instead
    of inheriting that of the thread before.
    """
    if retain_freed_memory():
        mallopt = _find_c_function("mallopt")
        assert mallopt is not None
        if share_heaps:
            mallopt(ARENA_MAX, 1)  # new threads share the main heap, unless others exist already
        mallopt(TOP_PAD, THREAD_HEAP_BYTES)  # with this much to spare, no heap counts as surplus


# -- GPUs ----------------------------------------------------------------------------------------


def relax_capture_mode(extension: str, is_hip: bool) -> None:
    """Let this thread allocate and wait while another captures a CUDA graph. torch cannot set this.

    Args:
        extension: The path of torch's compiled module. A lookup there also searches the libraries
            that it links, so it finds the very runtime that torch uses. If that is linked
            statically, the driver's function serves.
        is_hip: Whether torch was built for AMD's GPUs.

    Raises:
        OSError: No library has the function, or it has failed.
    """
    places = [(extension, "hip")] if is_hip else [(extension, "cuda"), (CUDA_DRIVER, "cu")]
    for library, prefix in places:
        name = f"{prefix}ThreadExchangeStreamCaptureMode"
        try:
            exchange_mode = getattr(ctypes.CDLL(library), name)
        except OSError, AttributeError:
            continue
        if status := exchange_mode(ctypes.byref(ctypes.c_int(RELAXED_CAPTURE_MODE))):
            raise OSError(f"{name} has failed with error {status}")
        return
    raise OSError(f"no library has the function {name}")


# -- Sockets -------------------------------------------------------------------------------------


class Wakeup:
    """Lets one thread wake another that waits in ``select`` or ``poll`` on ``fileno()``."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)

    def fileno(self) -> int:
        """Return the descriptor, which is readable between ``set`` and ``clear``."""
        return self._reader.fileno()

    def set(self) -> None:
        """Wake the waiting thread. This never blocks."""
        with suppress(BlockingIOError):  # the buffer is full of earlier wake-ups
            self._writer.send(b"\0")

    def clear(self) -> None:
        """Discard the wake-ups so far."""
        with suppress(BlockingIOError):
            self._reader.recv(2**16)

    def close(self) -> None:
        """Release the descriptors."""
        self._writer.close()
        self._reader.close()


def wait_until_readable(descriptors: Sequence[int], seconds: float) -> list[int]:
    """Wait at most that long, and return the descriptors that can be read."""
    if max(descriptors) < FD_SETSIZE or not IS_POSIX:  # unlike poll, it can wait less than 1 ms
        return select.select(descriptors, [], [], seconds)[0]
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poller.poll(1000 * seconds)]


@contextmanager
def reserve_port(address: str) -> Iterator[int]:
    """Yield a free TCP port. Linux keeps it for a listener that names it, also while none runs."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as holder:
        holder.bind((address, 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port = holder.getsockname()[1]
        if sys.platform != "linux":  # where the listener could not share it
            holder.close()
        yield port


def open_unix_socket() -> socket.socket:
    """Return a new Unix stream socket. Not on Windows."""
    return socket.socket(socket.AF_UNIX)


def identify_socket(descriptor: int) -> object:
    """Return a value that is equal only for descriptors of the same connection.

    Raises:
        OSError: The descriptor is closed.
    """
    if inode := os.fstat(descriptor).st_ino:
        return inode
    # TCP sockets have no inode on macOS.
    with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as copy:
        return copy.getsockname(), copy.getpeername()


def count_received_bytes(connection: socket.socket) -> int | None:
    """Return the bytes that a TCP connection has received, or None if they are not counted."""
    counts = _read_tcp_info(connection, _TCP_RECEIVED)
    return None if counts is None else counts[0]


def count_sent_bytes(connection: socket.socket) -> int | None:
    """Return the bytes that a TCP connection has sent, or None if they are not counted."""
    counts = _read_tcp_info(connection, _TCP_SENT)
    return None if counts is None else counts[0] - counts[1]


def _read_tcp_info(connection: socket.socket, fields: struct.Struct) -> tuple[int, ...] | None:
    if sys.platform != "linux" or not hasattr(socket, "TCP_INFO"):  # the layout is Linux's
        return None
    try:
        return fields.unpack(
            connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, fields.size)
        )
    except OSError, struct.error:  # not TCP, or an old kernel
        return None


def limit_unsent_bytes(descriptor: int, nbytes: int) -> None:
    """Limit the unsent bytes that the kernel accepts for a TCP connection, where it can."""
    default = LINUX_TCP_NOTSENT_LOWAT if sys.platform == "linux" else None
    if (option := getattr(socket, "TCP_NOTSENT_LOWAT", default)) is not None:
        # It may be closed by now, or not be TCP.
        with (
            suppress(OSError),
            socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as copy,
        ):
            copy.setsockopt(socket.IPPROTO_TCP, option, nbytes)


def is_in_signal_handler() -> bool:
    """Return whether the handler of some signal is among the callers."""
    if threading.current_thread() is not threading.main_thread():
        return False  # Python runs handlers only there
    handlers = [_find_function(signal.getsignal(number)) for number in signal.valid_signals()]
    functions = [one for one in handlers if one is not None]
    return any(
        _has_handler_arguments(frame) or any(_is_running(one, frame) for one in functions)
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


def _has_handler_arguments(frame: FrameType) -> bool:
    """Return whether a call has received a signal's number and the frame that it interrupts.

    That identifies any kind of handler, also one that has since reset or replaced itself.
    """
    names, varargs, _, variables = inspect.getargvalues(frame)
    arguments = [variables.get(name) for name in names]
    if varargs is not None and isinstance(variables.get(varargs), tuple):
        arguments += variables[varargs]
    return frame.f_back is not None and any(
        isinstance(number, int) and interrupted is frame.f_back
        for number, interrupted in pairwise(arguments)
    )


def _find_function(handler: object) -> FunctionType | None:
    """Return the Python function that a call of ``handler`` enters first, if there is one."""
    while isinstance(handler, partial | MethodType):
        handler = handler.func if isinstance(handler, partial) else handler.__func__
    if callable(handler) and not isinstance(handler, FunctionType):
        handler = type(handler).__call__
    return handler if isinstance(handler, FunctionType) else None


def _is_running(function: FunctionType, frame: FrameType) -> bool:
    """Return whether a frame is a call of ``function``, which may have deleted its arguments."""
    if frame.f_code is not function.__code__:
        return False
    # All functions with the same decorator share their code, and differ only in their closures.
    for name, cell in zip(frame.f_code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            if frame.f_locals.get(name) is not cell.cell_contents:
                return False
    return True
