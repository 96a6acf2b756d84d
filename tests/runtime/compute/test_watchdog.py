"""The rules for slow jobs, silence and repeated failures, on a clock that the test advances."""

from types import SimpleNamespace

import pytest

from offbeat.core.errors import ComputeError
from offbeat.runtime.compute import watchdog
from offbeat.runtime.compute.watchdog import Watchdog


class Watched:
    def __init__(self, monkeypatch, **options):
        self.now_s = 0.0
        self.notes = []
        monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        self.watchdog = Watchdog("worker {}".format, self.notes, **options)

    def wait(self, seconds, busy, unanswered=None):
        """Check once per second, and return the first verdict, if any."""
        for _ in range(seconds + 1):
            if overdue := self.watchdog.check(busy, unanswered or {}):
                return overdue
            self.now_s += 1
        return {}


def test_a_job_is_reported_at_ten_times_the_usual_duration_and_then_ever_less_often(monkeypatch):
    run = Watched(monkeypatch)
    for job in range(3):
        run.wait(30, {0: job})
    run.wait(299, {0: "hung"})
    assert run.notes == []
    assert run.wait(1000, {0: "hung"}) == {}
    assert [note.split(";")[0] for note in run.notes] == [
        f"worker 0 has been at one job for {seconds} s" for seconds in (300, 600, 1200)
    ]


def test_a_first_job_is_reported_after_a_minute(monkeypatch):
    run = Watched(monkeypatch)
    run.wait(59, {2: "first"})
    assert run.notes == []
    run.wait(1, {2: "first"})
    assert run.notes[0].startswith("worker 2 has been at one job for 60 s")


@pytest.mark.parametrize(
    ("jobs_s", "job_timeout_s", "limit_s"),
    [([], None, 3600), ([1], None, 300), ([50] + 9 * [1], None, 500), ([1], 700, 700)],
)
def test_a_hang_is_detected_without_a_setting(jobs_s, job_timeout_s, limit_s, monkeypatch):
    run = Watched(monkeypatch, job_timeout_s=job_timeout_s, detects_hangs=True)
    for job, seconds in enumerate(jobs_s):
        run.wait(seconds, {0: job})
    assert run.wait(limit_s, {0: "hung"}) == {}
    assert "job_timeout_s" in run.wait(0, {0: "hung"})[0]


def test_a_timeout_replaces_only_the_late_process(monkeypatch):
    run = Watched(monkeypatch, job_timeout_s=8)
    assert run.wait(5, {0: "a", 1: "a"}) == {}
    assert run.wait(5, {0: "b", 1: "a"}) == {1: "its job exceeded job_timeout_s = 8"}


@pytest.mark.parametrize(("job_timeout_s", "limit_s"), [(None, 30), (100, 100)])
def test_silence_is_reported_and_then_ends_the_process(job_timeout_s, limit_s, monkeypatch):
    run = Watched(monkeypatch, job_timeout_s=job_timeout_s)
    assert run.wait(1000, {}, {4: "ping"}) == {4: f"its process was silent for {limit_s + 1} s"}
    assert run.notes[0] == "worker 4 has been silent for 10 s"


def test_a_stall_of_the_watching_process_counts_against_nobody(monkeypatch):
    run = Watched(monkeypatch, job_timeout_s=8)
    run.wait(1, {0: "a"}, {0: "ping"})
    run.now_s += 3600
    assert run.wait(1, {0: "a"}, {0: "ping"}) == {}


def test_replacements_end_when_they_do_not_help(monkeypatch):
    dog = Watched(monkeypatch).watchdog
    assert [dog.count_failure(0, job) for job in (7, 8, 7)] == [False, False, True]
    for made_progress in (True, False, True, False):
        dog.report_replacement(0, "it hung", made_progress)
    assert not dog.count_failure(0, 7)
    with pytest.raises(ComputeError, match="worker 0 failed in 3 processes in a row"):
        dog.report_replacement(0, "it hung", made_progress=False)
