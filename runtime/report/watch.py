"""Following a job that is running: from its files, so that it need not know."""

import json
import time
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from offbeat.core.errors import ConfigError, OffbeatError, forbid_code
from offbeat.runtime.api.shown import split_table_to_width
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.experiment.metrics import TEST_METRICS, describe, said
from offbeat.runtime.experiment.splits import merge_splits, read_splits
from offbeat.runtime.report import recorded, report
from offbeat.runtime.studies import study as studies
from offbeat.runtime.studies.table import REACHED

BARS = "▁▂▃▄▅▆▇█"
SPARKS = 40  # evaluations in a sparkline
HOST = "127.0.0.1"  # who is on this machine, and nobody else
SHOWN = (
    *("time_s", "step", "epoch", "loss", "accuracy", "perplexity", *TEST_METRICS),
    *("consensus", "bytes", "staleness_mean", "busy"),
)
DEFAULT_WIDTH = 140  # characters per line


def follow(folder: Path, every_s: float, console: Console) -> None:
    """Show a run, a comparison or a study in the terminal until it has ended, or Ctrl-C."""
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
    """What there is to see, and whether it has ended.

    Raises:
        ConfigError: the folder holds no job.
    """
    if not folder.is_file() and (folder / studies.FILE).exists():
        return _study(folder)
    parts = recorded.find_run_folders(folder)
    metrics = [
        recorded.read_evaluations(part) if (part / "metrics.jsonl").exists() else []
        for part in parts
    ]
    keys = [key for key in SHOWN if any(rows and key in rows[-1] for rows in metrics)]
    ends = [(part / "summary.json").exists() for part in parts]
    lines = []
    for part, rows, ended in zip(parts, metrics, ends, strict=True):
        last = rows[-1] if rows else {}
        cells = [said(key, last[key]) if key in last else "" for key in keys]
        done = f"{1.0 if ended else _fraction(part, last):.0%}"
        line = sparkline([row["loss"] for row in rows if "loss" in row])
        lines.append([part.name, done, *cells, line])
    splits = merge_splits(read_splits(read_toml(part / "experiment.toml")) for part in parts)
    labels = [describe(key, splits).column for key in keys]
    heads = ["run", "done", *labels, f"{describe('loss', splits).column} so far"]
    return Group(*split_table_to_width(heads, lines, width)), all(ends)


def _fraction(folder: Path, last: dict[str, Any]) -> float:
    """How much of a run is done, by whichever of its ends is nearest."""
    stop = read_toml(folder / "experiment.toml")["stop"]
    ends = {of: stop.get(key) for key, of in REACHED.items()}
    return min(1.0, max((last.get(key, 0) / end for key, end in ends.items() if end), default=0.0))


def _study(folder: Path) -> tuple[Group, bool]:
    study, done = studies.open_study(folder)
    missing, wanted = study.plan(done)
    failed = [line for line in done.values() if "error" in line]
    text = Text(f"{study.name}: {len(done):,} runs done, {len(missing):,} to go")
    if len(wanted) < len(study.settings()) * len(study.seeds):
        text.append(", and those of the settings that are being tuned")
    if failed:
        text.append(f"; {len(failed)} failed, the last: {failed[-1]['error']}", style="red")
    return Group(text), not missing


def sparkline(values: list[float]) -> str:
    """The last values as a row of bars.

    >>> sparkline([4.0, 3.0, 1.0, 1.0])
    '█▆▁▁'
    """
    values = values[-SPARKS:]
    low, high = min(values, default=0.0), max(values, default=0.0)
    scale = (len(BARS) - 1) / (high - low) if high > low else 0.0
    return "".join(BARS[round((value - low) * scale)] for value in values)


def serve(folder: Path, port: int, every_s: float, say: Callable[[str], None]) -> None:
    """Serve the report of ``folder`` on this machine, made anew at each look, until Ctrl-C."""
    server = make_server(folder, port, every_s)
    say(f"http://{HOST}:{server.server_port}/  (Ctrl-C ends it)")
    try:
        server.serve_forever()
    except KeyboardInterrupt:
        server.server_close()


def make_server(folder: Path, port: int, every_s: float) -> ThreadingHTTPServer:
    """A server on the loopback address that knows two pages: ``/`` and ``/data.json``.

    Raises:
        ConfigError: the port is taken.
    """

    class Handler(BaseHTTPRequestHandler):
        """Answers with the report as it is now."""

        def do_GET(self) -> None:
            """The page, or what it asks for."""
            # A name that leads here from a page elsewhere (DNS rebinding) is not ours.
            name = self.headers.get("Host", "").rsplit(":", 1)[0]
            if name not in (HOST, "localhost"):
                return self._answer(HTTPStatus.FORBIDDEN, "text/plain", "only for this machine")
            if self.path not in ("/", "/data.json"):
                return self._answer(HTTPStatus.NOT_FOUND, "text/plain", "there is / and /data.json")
            try:
                content = report.collect_data([folder], every_s)
            except OffbeatError as error:  # nothing is recorded yet, or a file is being replaced
                return self._answer(
                    HTTPStatus.SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", str(error)
                )
            if self.path == "/":
                return self._answer(
                    HTTPStatus.OK, "text/html; charset=utf-8", report.render_page(content)
                )
            return self._answer(
                HTTPStatus.OK, "application/json", json.dumps(content, allow_nan=False)
            )

        def _answer(self, code: int, kind: str, text: str) -> None:
            body = text.encode()
            self.send_response(code)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Cache-Control", "no-store")
            if code == HTTPStatus.SERVICE_UNAVAILABLE:
                self.send_header("Refresh", f"{every_s:g}")
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *arguments: Any) -> None:
            """Nothing: requests are of no interest."""

    try:
        return ThreadingHTTPServer((HOST, port), Handler)
    except OSError as error:
        raise ConfigError(f"port {port} cannot be used ({error.strerror}); take --port 0") from None
