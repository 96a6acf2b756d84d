"""Keeps a closed pipe from ending a process that still has to stop a run, or to save."""

import io
import os
import stat
import sys
from typing import Any


class _PipeWriter(io.FileIO):
    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:  # as when Ctrl-C has ended tee
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, self.fileno())
            os.close(null)
            return super().write(data)


def ignore_closed_pipes() -> None:
    """Discard the standard output and error of this process once their readers have gone."""
    for name in "stdout", "stderr":
        stream = getattr(sys, name)
        is_original = stream is not None and stream is getattr(sys, f"__{name}__")
        if is_original and stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode):
            stream.flush()
            writer = _PipeWriter(stream.fileno(), "w", closefd=False)
            writer.name = f"<{name}>"
            wrapper = io.TextIOWrapper(writer, stream.encoding, stream.errors, write_through=True)
            vars(wrapper)["mode"] = "w"
            setattr(sys, name, wrapper)
            setattr(sys, f"__{name}__", wrapper)
