"""JSON logs, and the rate limit on repeated events."""

import json
import logging
import os
import sys
from types import SimpleNamespace

import pytest

from offbeat.core import logs
from offbeat.core.errors import ConfigError


def test_any_record_becomes_one_line_of_json():
    try:
        raise ValueError("two\nlines")
    except ValueError:
        record = logging.LogRecord("x", 40, "f", 1, "%s\n%d", ("a", 2), sys.exc_info())
    line = logs.JsonFormatter().format(record)
    assert "\n" not in line
    row = json.loads(line)
    assert (row["event"], row["level"], row["message"]) == ("log", "error", "a\n2")
    assert row["traceback"].endswith("ValueError: two\nlines")


def test_an_unknown_log_format_is_refused():
    with (
        pytest.raises(ConfigError, match='unknown format "jason"; did you mean "json"'),
        logs.log_events("jason"),
    ):
        pass


@pytest.fixture
def told(monkeypatch):
    """Return the list of logged events, and a clock that the test sets."""
    said, clock = [], SimpleNamespace(monotonic=lambda: clock.now_s, now_s=100.0)
    monkeypatch.setattr(logs, "time", clock)
    monkeypatch.setattr(
        logs, "log_event", lambda event, text, *_, **fields: said.append((text, fields))
    )
    return said, clock


def test_repeated_events_are_logged_once_a_second_with_a_count(told):
    (said, clock), seldom = told, logs.RateLimitedLogger()
    for _ in range(1000):
        seldom.tell("rejected", "no header", reason="bad_header")
    seldom.tell("rejected", "no array", reason="bad_array")  # of another kind
    assert [text for text, _ in said] == ["no header", "no array"]
    seldom.remind()
    assert len(said) == 2
    clock.now_s += logs.RATE_LIMIT_S
    seldom.tell("rejected", "no header", reason="bad_header")
    text, fields = said[-1]
    assert text == "no header (and 999 more like it)"
    assert fields == {"reason": "bad_header", "more": 999}
    seldom.tell("rejected", "no header", reason="bad_header")
    seldom.tell("rejected", "no header", reason="bad_header")
    clock.now_s += logs.RATE_LIMIT_S
    seldom.remind()  # the last ones, too
    assert said[-1][0] == "no header (and 1 more like it)"
    clock.now_s += logs.RATE_LIMIT_S
    seldom.remind()
    assert len(said) == 4


def test_other_events_are_not_rate_limited(told):
    (said, _), seldom = told, logs.RateLimitedLogger()
    for _ in range(5):
        seldom.tell("joined", "a is worker 0")
    assert len(said) == 5


@pytest.mark.parametrize("form", logs.LOG_FORMATS)
def test_logging_settings_are_restored_afterwards(form, monkeypatch):
    monkeypatch.delenv(logs.FORMAT_VARIABLE, raising=False)
    ours, root = logging.getLogger("offbeat"), logging.getLogger()
    before = ours.level, root.handlers[:], root.level
    with logs.log_events(form):
        assert ours.level == logging.INFO
    assert (ours.level, root.handlers, root.level) == before
    assert logs.FORMAT_VARIABLE not in os.environ
