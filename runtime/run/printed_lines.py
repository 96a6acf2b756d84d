"""Shows a callback each line that this process's script prints, at the moment it is printed.

The streams stay the same objects, and only the ``write`` of their buffers is replaced. So a logging
handler that already holds a stream is seen too, and ``isatty`` or ``reconfigure`` work as before.
"""

import io
import logging
import os
import re
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

MAX_LINE_CHARACTERS = 10_000  # a longer line is data, and is not read
TERMINAL_CODES = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b\].*?(?:\x07|\x1b\\)|\x08")
LINE_END = re.compile(r"(\r?\n|\r)")
PROGRESS_BAR = re.compile(r"\[\d+:\d\d[:\d]*[<,][^\]]*(?P<end>\]\s*$)?")  # tqdm's "[00:03<00:09, "


def _is_script_output(writer: FrameType | None) -> bool:
    """Return False for offbeat's own messages, and for warnings, which quote source code."""
    if writer is not None and writer.f_globals.get("__name__", "").startswith("offbeat."):
        return False
    while writer is not None:
        if writer.f_code is logging.Logger.callHandlers.__code__:
            return writer.f_locals["record"].name.split(".")[0] not in ("offbeat", "py")
        if writer.f_globals.get("__name__") in ("warnings", "_py_warnings"):
            return False
        writer = writer.f_back
    return True


class LineWatcher:
    """Calls ``on_line(line, is_redrawn)`` with each line, without its colour codes.

    A line is redrawn if it is a progress bar, or ends with a carriage return.
    """

    def __init__(self, on_line: Callable[[str, bool], None]) -> None:
        self._on_line = on_line
        self._unfinished: dict[int, str] = {}  # by stream
        self._lock = threading.RLock()

    def watch_streams(self) -> None:
        """Watch ``sys.stdout`` and ``sys.stderr`` from now on, except in forks."""
        for stream in {sys.stdout, sys.stderr}:
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(write_through=True)
                self._watch(stream.buffer, stream)
            elif stream is not None:
                self._watch(stream, stream)

    def _watch(self, target: Any, stream: Any) -> None:
        write, pid = target.write, os.getpid()

        def write_and_read(data: Any) -> int:
            count: int = write(data)
            if os.getpid() == pid and _is_script_output(sys._getframe().f_back):
                if not isinstance(data, str):
                    data = bytes(data).decode(stream.encoding, errors="replace")
                with self._lock:
                    self._add_text(id(stream), data)
            return count

        target.write = write_and_read

    def _add_text(self, stream: int, text: str) -> None:
        *parts, rest = LINE_END.split(self._unfinished.get(stream, "") + text)
        bar = PROGRESS_BAR.search(TERMINAL_CODES.sub("", rest))
        if bar and bar["end"]:  # tqdm ends a line only when it draws the next
            parts, rest = [*parts, rest, "\r"], ""
        self._unfinished[stream] = rest[: MAX_LINE_CHARACTERS + 1]
        for line, end in zip(parts[::2], parts[1::2], strict=True):
            self._pass_line(line, is_redrawn=end == "\r")

    def _pass_line(self, line: str, is_redrawn: bool) -> None:
        if len(line) > MAX_LINE_CHARACTERS:
            return
        line = TERMINAL_CODES.sub("", line).replace("\N{MINUS SIGN}", "-")
        bar = PROGRESS_BAR.search(line)
        if bar and "]" not in line[bar.end() :] and not bar["end"]:
            line = line.rpartition(",")[0]  # cut at the terminal's edge, perhaps within a number
        if line.strip():
            self._on_line(line, is_redrawn or bar is not None)

    def finish_lines(self) -> None:
        """Pass on the lines that have no end yet."""
        with self._lock:
            for stream in list(self._unfinished):
                self._pass_line(self._unfinished.pop(stream), is_redrawn=False)
