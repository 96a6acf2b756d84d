"""The status board asks less of a store that replies slowly, and loses nothing."""

from types import SimpleNamespace

import pytest
import torch.distributed as dist

from offbeat.runtime.distributed.comm import status


@pytest.fixture
def board(monkeypatch):
    monkeypatch.setattr(dist, "get_rank", lambda: 0)
    return status.StatusBoard(dist.HashStore(), [0])


@pytest.fixture
def refresh(board, monkeypatch):
    """Refreshes the board through a connection with the given round trip, on a virtual clock."""
    waits_s = []
    monkeypatch.setattr(status, "time", SimpleNamespace(monotonic=lambda: sum(waits_s)))
    return lambda trip_s: board.refresh(SimpleNamespace(check=lambda keys: waits_s.append(trip_s)))


@pytest.mark.parametrize(
    ("trip_s", "interval_s", "visible_step"), [(0.001, 0.1, 7), (0.02, 0.4, 0), (1.0, 2.0, 0)]
)
def test_routine_news_waits_only_for_a_slow_store(board, refresh, trip_s, interval_s, visible_step):
    refresh(trip_s)
    assert board.refresh_interval_s == pytest.approx(interval_s)
    board.own.run_step = 7
    board.publish_soon()
    assert board.read_all()[0].run_step == visible_step
    refresh(trip_s)
    assert board.read_all()[0].run_step == 7


def test_urgent_news_never_waits(board, refresh):
    refresh(1.0)
    board.own.has_ended = True
    board.publish()
    assert board.read_all()[0].has_ended


def test_the_interval_recovers_with_the_store(board, refresh):
    for trip_s in [1.0] + [0.001] * status.TIMED_REFRESHES:
        refresh(trip_s)
    assert board.refresh_interval_s == status.MIN_REFRESH_S
