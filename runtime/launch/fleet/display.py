"""What the driver prints: a progress line, the first machine's output, errors and a summary."""

import codecs
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from offbeat.runtime.launch.fleet.agent import MachineUpdate
from offbeat.runtime.launch.fleet.folder import LOGS, FleetFolder
from offbeat.runtime.run.loop_evaluations import describe_evaluation_share
from offbeat.runtime.run.loop_folder import ACTIVITIES, describe_step

TERMINAL_S = 0.2  # between two progress lines in a terminal,
FILE_S = 10.0  # and elsewhere
ERROR_CHARACTERS = 8000  # of a machine's last output
CLEAR_LINE = "\r\x1b[K"


class Display:
    """Also keeps the output of all machines in the ``folder``."""

    def __init__(self, folder: FleetFolder, names: Sequence[str]) -> None:
        self._folder = folder
        self._names = names
        decoder = codecs.getincrementaldecoder("utf-8")
        self._decoders = [(decoder("replace"), decoder("replace")) for _ in names]
        self._unshown = [""] * len(names)
        self._is_terminal = sys.stderr.isatty()
        self._shown_s = time.monotonic()
        self._has_progress = self._is_within_line = False

    def add_output(self, index: int, update: MachineUpdate) -> None:
        """Log what a machine has printed, and show it if that is the first."""
        streams = (sys.stdout, update.stdout), (sys.stderr, update.stderr)
        for (stream, data), decoder in zip(streams, self._decoders[index], strict=True):
            text = decoder.decode(data)
            self._folder.append(f"{LOGS}/{self._names[index]}.log", text)
            if index:
                self._unshown[index] = (self._unshown[index] + text)[-ERROR_CHARACTERS:]
            elif text:
                self.clear_progress()
                print(text, end="", file=stream, flush=True)
                self._is_within_line = not text.endswith("\n")

    def show_last_output(self, index: int) -> None:
        """Show the end of a machine's output, unless it has been shown."""
        for line in self._unshown[index].splitlines():
            self.show_line(f"[{self._names[index]}] {line}")
        self._unshown[index] = ""

    def show_line(self, text: str) -> None:
        """Print a line that stays."""
        self.clear_progress()
        print("\n" * self._is_within_line + text, file=sys.stderr, flush=True)
        self._is_within_line = False

    @property
    def is_progress_due(self) -> bool:
        """Whether to call ``show_progress``. A script's own progress bar takes precedence."""
        interval_s = TERMINAL_S if self._is_terminal else FILE_S
        return not self._is_within_line and time.monotonic() > self._shown_s + interval_s

    def show_progress(self, text: str) -> None:
        """Replace the progress line."""
        self._shown_s = time.monotonic()
        if self._is_terminal:
            line = text[: shutil.get_terminal_size().columns - 1]
            print(CLEAR_LINE + line, end="", file=sys.stderr, flush=True)
            self._has_progress = True
        else:
            self.show_line(text)

    def clear_progress(self) -> None:
        """Remove the progress line."""
        if self._has_progress:
            print(CLEAR_LINE, end="", file=sys.stderr, flush=True)
        self._has_progress = False


def describe_summary(summary: Mapping[str, Any], means: Mapping[str, float]) -> str:
    """Return the run's time, its recorded ``means``, and a table of the workers' times."""
    workers = summary["workers"]
    has_absence = any(worker["away_s"] for worker in workers)
    shown = [activity for activity in ACTIVITIES if activity != "away" or has_absence]
    lines = [f"{summary['reason']}: {describe_step(summary['step'], summary['time_s'], means)}"]
    if not means:
        lines.append(
            "The script has recorded no loss. Call optimizer.record(loss=loss) for that, or with "
            '--ddp pass --metric "val loss".'
        )
    lines.append(f"worker{'batches':>10}" + "".join(f"{activity:>15}" for activity in shown))
    for worker in workers:
        times = "".join(f"{worker[f'{activity}_s']:>13,.2f} s" for activity in shown)
        lines.append(f"{worker['name']:<6}{worker['batches']:>10,}{times}")
    if note := describe_evaluation_share(summary):
        lines.append(note)
    return "\n".join(lines)
