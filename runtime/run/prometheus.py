"""The Prometheus endpoint of ``--metrics``: the process's status and the last evaluation.

The process publishes its status periodically, and each scrape returns the latest one.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Mapping
from importlib.metadata import version
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any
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
from offbeat.core.logs import log, log_event

if TYPE_CHECKING:
    from offbeat.runtime.experiment.experiment import Experiment

LOOPBACK = "127.0.0.1"
SILENT_S = 5.0  # a client that is silent for this long is disconnected
REJECTED = {kind.name for kind in PeerError.__subclasses__()}
# Status key -> (metric name, help text).
GAUGES = {
    "incarnation": ("incarnation", "Number of times the process has been started."),
    "slots": ("workers_most", "Number of worker slots."),
    "alive": ("workers_here", "Workers that are connected and not suspected of failure."),
    "taking_part": ("workers_taking_part", "Connected workers that have a job."),
    "up": ("neighbours_up", "Neighbours that are reachable in both directions."),
    "step": ("step", "Step of the newest job."),
    "round": ("round", "Completed rounds, or reported gradients in an asynchronous run."),
    "out": ("jobs_outstanding", "Jobs assigned to workers."),
    "orders": ("jobs_waiting", "Jobs that this worker has not started yet."),
    "loss": ("loss", "Last loss evaluated by this process."),
    "time_s": ("time_seconds", "Time on the run's clock, virtual or real."),
}
COUNTERS = {
    "jobs": ("updates", "Results applied by a server, or sent by a worker."),
    "resends": ("resends", "Messages retransmitted to connected members."),
    "duplicates": ("duplicates", "Duplicate messages received from connected members."),
}
# Status key -> (label, gauges reported for each member).
MEMBERS = {
    "workers": (
        "worker",
        {
            "staleness": ("staleness", "Staleness of the worker's last result."),
            "loss": ("loss", "Loss of the worker's last result."),
            "jobs_s": ("jobs_per_second", "Job rate over about the last second."),
            "bytes_s": ("bytes_per_second", "Array throughput over about the last second."),
            "waiting": ("messages_waiting", "Unacknowledged messages."),
        },
    ),
    "machines": (
        "machine",
        {
            "up": ("up", "Whether the machine takes part in the training loop."),
            "steps": ("steps", "Optimiser steps of the machine."),
            "seconds_waited": ("waited_seconds", "Time that it has waited for others."),
            "bytes": ("sent_bytes", "Bytes that it has sent."),
            "saved_step": ("saved_step", "Step of the state on its disk."),
            "save_age_s": ("save_age_seconds", "Time since it has last saved its state."),
        },
    ),
    "neighbours": (
        "neighbour",
        {
            "round": ("round", "Last round reported by the neighbour."),
            "silent_s": ("silent_seconds", "Time since the neighbour's last message."),
            "waiting": ("messages_waiting", "Unacknowledged messages."),
        },
    ),
}


def address(where: str) -> tuple[str, int]:
    """Parse the value of ``--metrics`` into a host and a port.

    >>> address("9464"), address("0.0.0.0:9464"), address("[::1]:0")
    (('127.0.0.1', 9464), ('0.0.0.0', 9464), ('::1', 0))
    """
    try:
        parts = urlsplit("//" + (where if ":" in where else f"{LOOPBACK}:{where}"))
        host = parts.hostname
        port = parts.port
    except ValueError:
        host = port = None
    if not host or port is None or set(where) & {"/", "?", "#", "@"}:
        raise ConfigError(
            f'--metrics: "{where}" is neither a port nor host:port; use a form like 0.0.0.0:9464'
        )
    return host, port


class Exporter(Collector):
    """Serves the latest status over HTTP. It can also be used as a run's callback.

    Args:
        where: A port on the loopback interface, or host:port.
        role: "run", "server", "worker", "peer" or "loop".

    Raises:
        ConfigError: The address cannot be bound.
    """

    def __init__(self, where: str, role: str) -> None:
        self._role = role
        self._status = dict[str, Any]()
        self._shown_s = 0.0
        self._run: dict[str, str] = {}
        host, port = address(where)
        registry = CollectorRegistry()
        registry.register(self)
        try:
            self._server, self._thread = start_http_server(port, host, registry)
        except OSError as error:
            raise ConfigError(f"--metrics: {where}: cannot listen ({error.strerror})") from None
        self._server.RequestHandlerClass.timeout = SILENT_S  # type: ignore[attr-defined]
        setattr(self._server, "handle_error", _log_failed_request)  # noqa: B010 - a method, to mypy
        host = f"[{host}]" if ":" in host else host
        self.endpoint = f"http://{host}:{self._server.server_address[1]}/metrics"
        log_event("metrics", f"metrics are at {self.endpoint}", endpoint=self.endpoint)

    def show(self, status: Mapping[str, Any]) -> None:
        """Serve ``status`` from now on. The caller must not modify its values afterwards."""
        self._status = dict(status)
        self._shown_s = time.time()

    def on_start(self, experiment: Experiment, folder: Path | None) -> None:
        """Label the metrics with the run's folder, which distinguishes consecutive runs."""
        self._run = {} if folder is None else {"run": folder.name}

    def on_progress(self, status: Mapping[str, Any]) -> None:
        """Serve the run's current status."""
        self.show({**self._run, **status})

    def close(self) -> None:
        """Stop the HTTP server."""
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics. ``prometheus_client`` calls this from the request's thread."""
        status = self._status
        info = {"version": version("offbeat"), "role": self._role}
        info |= {key: str(status[key]) for key in ("run", "node") if key in status}
        yield InfoMetricFamily("offbeat_run", "Version and role of the process.", info)
        yield _gauge("status_time_seconds", "When the status was last updated.", self._shown_s)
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
        yield _make_labelled_metric(GaugeMetricFamily, "evaluation", help_, "metric", numbers)
        if "bytes_in" in status:
            values = {"in": status["bytes_in"], "out": status["bytes_out"]}
            yield _make_labelled_metric(
                CounterMetricFamily, "bytes", "Bytes of messages.", "direction", values
            )
        for key, name, help_ in (
            ("spent_s", "job_seconds", "Time spent computing jobs."),
            ("staleness", "staleness", "Steps between a job's model and its result."),
        ):
            if key in status:
                total, count = status[key]
                yield SummaryMetricFamily(f"offbeat_{name}", help_, count, total)
        for key, (label, columns) in MEMBERS.items():
            if not (rows := status.get(key)):
                continue
            for column, (name, help_) in columns.items():
                values = {row["node"]: row[column] for row in rows if row.get(column) is not None}
                yield _make_labelled_metric(
                    GaugeMetricFamily, f"{label}_{name}", help_, label, values
                )


def _log_failed_request(*client: object) -> None:
    """Log a failed request, which is not an error of the run."""
    log.debug("a metrics request failed: %s", sys.exception())


def _counts(counts: Mapping[str, int]) -> Iterator[Metric]:
    rejected = {key: count for key, count in counts.items() if key in REJECTED}
    others = {key: count for key, count in counts.items() if key not in REJECTED}
    help_ = "Rejected messages."
    yield _make_labelled_metric(CounterMetricFamily, "rejected", help_, "reason", rejected)
    yield _make_labelled_metric(
        CounterMetricFamily, "events", "Other counted events.", "event", others
    )


def _gauge(name: str, help_: str, value: float) -> Metric:
    return GaugeMetricFamily(f"offbeat_{name}", help_, value)


def _make_labelled_metric(
    kind: type[GaugeMetricFamily] | type[CounterMetricFamily],
    name: str,
    help_: str,
    label: str,
    values: Mapping[str, float],
) -> Metric:
    family = kind(f"offbeat_{name}", help_, labels=[label])
    for value, number in values.items():
        family.add_metric([value], number)
    return family
