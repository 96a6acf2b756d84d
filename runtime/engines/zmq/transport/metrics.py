"""What ``--metrics`` serves to Prometheus: what ``offbeat status`` shows, and the last evaluation.

The process shows its status now and then; who reads metrics is told of the last one.
"""

import sys
import time
from collections.abc import Iterator, Mapping
from importlib.metadata import version
from numbers import Real
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    InfoMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector

from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.logs import log, tell

LOOPBACK = "127.0.0.1"
SILENT_S = 5.0  # of a reader, whose connection is ended then
REJECTED = {kind.name for kind in PeerError.__subclasses__()}
# Of a status: key -> name and help of a number that goes up and down,
GAUGES = {
    "incarnation": ("incarnation", "How often it was started."),
    "slots": ("workers_most", "Places for workers."),
    "alive": ("workers_here", "Workers that are here, and not suspected."),
    "taking_part": ("workers_taking_part", "Workers that are here, and have a job."),
    "up": ("neighbours_up", "Neighbours that hear, and are heard."),
    "step": ("step", "Step of the newest job."),
    "round": ("round", "Rounds done, or asynchronously gradients told."),
    "out": ("jobs_outstanding", "Jobs that workers have."),
    "orders": ("jobs_waiting", "Jobs that this worker has yet to begin."),
    "loss": ("loss", "Last loss that was evaluated here."),
    "time_s": ("time_seconds", "Since the run began, by its own clock, virtual or real."),
}
# and of those that only grow.
COUNTERS = {
    "jobs": ("updates", "Results that were applied; of a worker, that it sent."),
    "resends": ("resends", "Messages sent again, of those who are here."),
    "duplicates": ("duplicates", "Messages that came again, from those who are here."),
}
# Of those who take part: key -> label; gauges of each.
MEMBERS = {
    "workers": (
        "worker",
        {
            "staleness": ("staleness", "Of a worker's last result."),
            "loss": ("loss", "Of a worker's last result."),
            "jobs_s": ("jobs_per_second", "Of the last second or so."),
            "bytes_s": ("bytes_per_second", "Of arrays, in the last second or so."),
            "waiting": ("messages_waiting", "Not acknowledged yet."),
        },
    ),
    "neighbours": (
        "neighbour",
        {
            "round": ("round", "That a neighbour told last."),
            "silent_s": ("silent_seconds", "Since it was heard."),
            "waiting": ("messages_waiting", "Not acknowledged yet."),
        },
    ),
}


def address(where: str) -> tuple[str, int]:
    """Host and port of what ``--metrics`` was given.

    >>> address("9464"), address("0.0.0.0:9464"), address("[::1]:0")
    (('127.0.0.1', 9464), ('0.0.0.0', 9464), ('::1', 0))
    """
    try:
        parts = urlsplit("//" + (where if ":" in where else f"{LOOPBACK}:{where}"))
        host, port = parts.hostname, parts.port
    except ValueError:
        host = port = None
    if not host or port is None or set(where) & {"/", "?", "#", "@"}:
        raise ConfigError(f'--metrics: "{where}" is neither a port nor host:port, as 0.0.0.0:9464')
    return host, port


class Exporter(Collector):
    """Serves the status that it was shown last; as a callback, that of a run.

    Args:
        where: a port of this machine alone, or host:port.
        role: "run", "server", "worker" or "peer".

    Raises:
        ConfigError: it cannot listen there.
    """

    def __init__(self, where: str, role: str) -> None:
        self._role, self._status, self._shown_s = role, dict[str, Any](), 0.0
        self._run: dict[str, Any] = {}
        host, port = address(where)
        registry = CollectorRegistry()
        registry.register(self)
        try:
            self._server, self._thread = start_http_server(port, host, registry)
        except OSError as error:
            raise ConfigError(f"--metrics: {where}: cannot listen ({error.strerror})") from None
        self._server.RequestHandlerClass.timeout = SILENT_S  # type: ignore[attr-defined]
        setattr(self._server, "handle_error", _left)  # noqa: B010 - a method, to mypy
        host = f"[{host}]" if ":" in host else host
        self.endpoint = f"http://{host}:{self._server.server_address[1]}/metrics"
        tell("metrics", f"metrics are at {self.endpoint}", endpoint=self.endpoint)

    def show(self, status: Mapping[str, Any]) -> None:
        """Serve ``status``, which does not change any more, from now on."""
        self._status, self._shown_s = dict(status), time.time()

    def on_start(self, experiment: Any, folder: Path | None) -> None:
        """See ``Callback``: of several runs, one after the other, the folder says which."""
        self._run = {} if folder is None else {"run": folder.name}

    def on_progress(self, status: Mapping[str, Any]) -> None:
        """See ``Callback``."""
        self.show({**self._run, **status})

    def close(self) -> None:
        """Stop."""
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def collect(self) -> Iterator[Metric]:
        """See ``prometheus_client``; called by its reader's thread."""
        status = self._status
        info = {"version": version("offbeat"), "role": self._role}
        info |= {key: str(status[key]) for key in ("run", "node") if key in status}
        yield InfoMetricFamily("offbeat_run", "What runs.", info)
        yield _gauge("status_time_seconds", "When the rest was looked at.", self._shown_s)
        for key, (name, help_) in GAUGES.items():
            if status.get(key) is not None:
                yield _gauge(name, help_, status[key])
        for key, (name, help_) in COUNTERS.items():
            if key in status:
                yield CounterMetricFamily(f"offbeat_{name}", help_, status[key])
        yield from _counts(status.get("counts", {}))
        measured = status.get("measured", {})
        numbers = {key: float(value) for key, value in measured.items() if isinstance(value, Real)}
        help_ = "The last evaluation, by the names in metrics.jsonl."
        yield _each(GaugeMetricFamily, "evaluation", help_, "metric", numbers)
        if "bytes_in" in status:
            there = {"in": status["bytes_in"], "out": status["bytes_out"]}
            yield _each(CounterMetricFamily, "bytes", "Bytes of messages.", "direction", there)
        for key, name, help_ in (
            ("spent_s", "job_seconds", "Seconds that jobs took."),
            ("staleness", "staleness", "Steps between a job's model and its result."),
        ):
            if key in status:
                total, count = status[key]
                yield SummaryMetricFamily(f"offbeat_{name}", help_, count, total)
        for key, (label, columns) in MEMBERS.items():
            if not (rows := status.get(key)):
                continue
            for column, (name, help_) in columns.items():
                there = {row["node"]: row[column] for row in rows if row[column] is not None}
                yield _each(GaugeMetricFamily, f"{label}_{name}", help_, label, there)


def _left(*who: Any) -> None:
    """A reader that goes away is no fault of the run."""
    log.debug("a reader of metrics: %s", sys.exception())


def _counts(counts: Mapping[str, int]) -> Iterator[Metric]:
    rejected = {key: count for key, count in counts.items() if key in REJECTED}
    others = {key: count for key, count in counts.items() if key not in REJECTED}
    help_ = "Messages that were not used."
    yield _each(CounterMetricFamily, "rejected", help_, "reason", rejected)
    yield _each(CounterMetricFamily, "events", "Whatever else is counted.", "event", others)


def _gauge(name: str, help_: str, value: float) -> Metric:
    return GaugeMetricFamily(f"offbeat_{name}", help_, value)


def _each(
    kind: type[GaugeMetricFamily] | type[CounterMetricFamily],
    name: str,
    help_: str,
    label: str,
    there: Mapping[str, float],
) -> Metric:
    family = kind(f"offbeat_{name}", help_, labels=[label])
    for value, number in there.items():
        family.add_metric([value], number)
    return family
