"""Follow a run or a study while it runs, by reading its files, in a terminal or a browser."""

import json
import math
import time
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.core.imports import forbid_code
from offbeat.core.names import replace_unprintable
from offbeat.runtime.api.shown import build_table, split_table_to_width
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.experiment.metrics import TEST_METRICS, describe, format_value
from offbeat.runtime.experiment.splits import merge_splits, read_splits
from offbeat.runtime.report import recorded, report
from offbeat.runtime.report.machines import MachineTable, tabulate_machines
from offbeat.runtime.run.loop_folder import is_loop_folder
from offbeat.runtime.studies.stored import FILE
from offbeat.runtime.studies.study import open_study
from offbeat.runtime.studies.table import REACHED, Row

BARS = "▁▂▃▄▅▆▇█"
SPARKLINE_LENGTH = 40  # evaluations in a sparkline
HOST = "127.0.0.1"  # the page is served to this machine only
SHOWN_METRICS = (
    *("time_s", "step", "epoch", "loss", "accuracy", "perplexity", *TEST_METRICS),
    "consensus",
    "bytes",
    "staleness_mean",
    "rate_factor",
    "busy",
)
MAX_EVENTS = 10
DEFAULT_WIDTH = 140  # characters per line


def follow(folder: Path, every_s: float, console: Console) -> None:
    """Show a run, a comparison or a study in the terminal, until it ends or Ctrl-C is pressed."""
    try:
        with Live(console=console, refresh_per_second=4) as live:
            while True:
                shown, ended = render_status(folder, console.width)
                live.update(shown)
                if ended:
                    return
                time.sleep(every_s)
    except KeyboardInterrupt:
        return


@forbid_code()
def render_status(folder: Path, width: int = DEFAULT_WIDTH) -> tuple[Group, bool]:
    """Return the current state of a run, comparison or study, and whether it has ended.

    Raises:
        ConfigError: The folder has none of these.
    """
    if not folder.is_file() and (folder / FILE).exists():
        return _render_study_status(folder)
    if recorded.awaits_records(folder):
        return Group(f"{folder}: waiting for the first records of its hosts."), False
    runs = recorded.find_run_folders(folder)
    evaluations = [
        recorded.read_evaluations(run) if (run / "metrics.jsonl").exists() else [] for run in runs
    ]
    keys = [key for key in SHOWN_METRICS if any(rows and key in rows[-1] for rows in evaluations)]
    is_loop = is_loop_folder(folder)
    if is_loop and evaluations[0]:
        keys += [key for key in evaluations[0][-1] if key not in (*keys, "seconds_waited")]
    finished = [(run / "summary.json").exists() for run in runs]
    lines = []
    for run, rows, ended in zip(runs, evaluations, finished, strict=True):
        last = rows[-1] if rows else {}
        cells = [format_value(key, last[key]) if key in last else "" for key in keys]
        done = "100%"
        if not ended:  # only its script knows when a training loop ends
            done = "" if is_loop else f"{_estimate_progress(run, last):.0%}"
        line = sparkline([row["loss"] for row in rows if math.isfinite(row.get("loss", math.nan))])
        lines.append([run.name, done, *cells, line])
    splits = merge_splits(read_splits(read_toml(run / "experiment.toml")) for run in runs)
    labels = [replace_unprintable(describe(key, splits).column) for key in keys]
    headings = ["run", "done", *labels, f"{describe('loss', splits).column} so far"]
    machines = map(_render_machine_table, tabulate_machines(folder, MAX_EVENTS))
    return Group(*split_table_to_width(headings, lines, width), *machines), all(finished)


def _render_machine_table(table: MachineTable) -> Table:
    headings, is_numeric = zip(*table["columns"], strict=True)
    rows = [
        [replace_unprintable(cell) if isinstance(cell, str) else f"{cell:,}" for cell in row]
        for row in table["rows"]
    ]
    return build_table(headings, rows, is_numeric.count(0), table["title"])


def _estimate_progress(folder: Path, last: Row) -> float:
    """Return the fraction of a run that is done, by the stop rule that is closest to being met."""
    stop = read_toml(folder / "experiment.toml")["stop"]
    limits = {metric: stop.get(key) for key, metric in REACHED.items()}
    return min(
        1.0, max((last.get(key, 0) / limit for key, limit in limits.items() if limit), default=0.0)
    )


def _render_study_status(folder: Path) -> tuple[Group, bool]:
    study, done = open_study(folder)
    missing, wanted = study.plan(done)
    failed = [line for line in done.values() if "error" in line]
    text = Text(f"{study.name}: {len(done):,} runs done, {len(missing):,} to go")
    if len(wanted) < len(study.settings()) * len(study.seeds):
        text.append(", plus the runs that depend on tuning")
    if failed:
        text.append(
            f"; {len(failed)} failed, most recently with: {failed[-1]['error']}", style="red"
        )
    return Group(text), not missing


def sparkline(values: list[float]) -> str:
    """Return the last values as a row of bars.

    >>> sparkline([4.0, 3.0, 1.0, 1.0])
    '█▆▁▁'
    """
    values = values[-SPARKLINE_LENGTH:]
    low = min(values, default=0.0)
    high = max(values, default=0.0)
    scale = (len(BARS) - 1) / (high - low) if high > low else 0.0
    return "".join(BARS[round((value - low) * scale)] for value in values)


def serve(folder: Path, port: int, every_s: float, announce: Callable[[str], None]) -> None:
    """Serve a live report of ``folder`` until Ctrl-C, and pass its address to ``announce``."""
    server = make_server(folder, port, every_s)
    announce(f"http://{HOST}:{server.server_port}/  (press Ctrl-C to stop)")
    try:
        server.serve_forever()
    except KeyboardInterrupt:
        server.server_close()


def make_server(folder: Path, port: int, every_s: float) -> ThreadingHTTPServer:
    """Return a loopback HTTP server with the report at ``/`` and its data at ``/data.json``.

    Raises:
        ConfigError: The port is in use.
    """

    class Handler(BaseHTTPRequestHandler):
        """Builds the report again for every request."""

        def do_GET(self) -> None:
            """Send the page or its data."""
            # Other host names could come from a foreign page, through DNS rebinding.
            name = self.headers.get("Host", "").rsplit(":", 1)[0]
            if name not in (HOST, "localhost"):
                return self._respond(
                    HTTPStatus.FORBIDDEN, "text/plain", "This page is served only as localhost."
                )
            if self.path not in ("/", "/data.json"):
                return self._respond(
                    HTTPStatus.NOT_FOUND, "text/plain", "Only / and /data.json exist."
                )
            try:
                content = report.collect_data([folder], every_s)
            except OffbeatError as error:  # nothing is recorded yet, or a file is being replaced
                return self._respond(
                    HTTPStatus.SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", str(error)
                )
            if self.path == "/":
                return self._respond(
                    HTTPStatus.OK, "text/html; charset=utf-8", report.render_page(content)
                )
            return self._respond(
                HTTPStatus.OK, "application/json", json.dumps(content, allow_nan=False)
            )

        def _respond(self, code: int, kind: str, text: str) -> None:
            body = text.encode()
            self.send_response(code)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Cache-Control", "no-store")
            if code == HTTPStatus.SERVICE_UNAVAILABLE:
                self.send_header("Refresh", f"{every_s:g}")
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *arguments: object) -> None:
            """Do not log requests."""

    try:
        return ThreadingHTTPServer((HOST, port), Handler)
    except OSError as error:
        raise ConfigError(
            f"port {port} cannot be used ({error.strerror}). Use --port 0 for any free port."
        ) from None
