"""The membership and job tables, with time passed as an argument."""

import pytest
from deploying import SERVER

from offbeat.core.errors import ConfigError, OldIncarnation, StaleJob, UnknownJob, WrongNode
from offbeat.runtime.cli.network import read_served_experiment
from offbeat.runtime.network.protocol.membership import (
    FREE_RESTARTS,
    MAX_RESTARTS,
    JobTable,
    Liveness,
    MembershipTable,
    RetryLater,
)


def roster(slots=3):
    return MembershipTable(slots, Liveness(1.0))


def join(roster, node, nonce, now_s=0.0):
    member = roster.hello(node, nonce, now_s)
    roster.heard(member, now_s)
    member.ready = True
    return member


def test_one_setting_determines_all_timeouts():
    times = Liveness(1.0)
    assert times.down_after_s == 1.5
    assert 4 * times.heartbeat_s <= times.suspect_after_s < times.down_after_s
    for bad in (0.0, -1.0, float("nan"), 1e9):
        with pytest.raises(ConfigError, match=r"suspect_after_s must be from 0\.05 to 3600"):
            Liveness(bad)


def test_a_result_counts_once_and_only_from_its_assignee():
    r, jobs = roster(), JobTable()
    a, b = join(r, "a", 1), join(r, "b", 2)
    first, second = jobs.assign(70, a), jobs.assign(71, b)
    assert jobs.accept(a, first) == 70
    with pytest.raises(StaleJob):
        jobs.accept(a, first)
    with pytest.raises(WrongNode, match="a sent a result for job 2, which b has"):
        jobs.accept(a, second)
    for never in (0, 3, 10**9):
        with pytest.raises(UnknownJob):
            jobs.accept(a, never)
    assert jobs.release(b) == [71]
    with pytest.raises(StaleJob):
        jobs.accept(b, second)
    again = jobs.assign(71, a)
    assert jobs.accept(a, again) == 71
    assert jobs.assigned == jobs.counts["accepted"] + jobs.counts["taken back"] == 3


def test_reassigning_a_job_cancels_the_first_assignment():
    r, jobs = roster(), JobTable()
    a, b = join(r, "a", 1), join(r, "b", 2)
    first = jobs.assign(5, a)
    second = jobs.assign(5, b)
    with pytest.raises(StaleJob):
        jobs.accept(a, first)
    assert jobs.accept(b, second) == 5
    assert not jobs.outstanding
    assert not a.jobs


def test_a_silent_member_is_dropped_and_returns_as_a_new_incarnation():
    r = roster()
    a = join(r, "a", 1)
    r.silent(0.5)
    assert r.silent(1.0) == []
    assert r.suspects(a, 1.1)
    assert r.silent(1.49) == []
    assert r.silent(1.51) == [a]
    r.drop(a)
    with pytest.raises(OldIncarnation):
        r.find("a", a.incarnation)
    again = join(r, "a", 1, 2.0)
    assert again.incarnation == a.incarnation + 1
    assert again.slot == a.slot


def test_a_server_stall_does_not_count_as_worker_silence():
    r = roster()
    a = join(r, "a", 1)
    r.silent(0.1)
    assert r.silent(600.0) == []  # a long evaluation
    assert r.silent(600.1) == []
    times = [600.1 + 0.1 * k for k in range(1, 20)]
    assert [r.silent(t) for t in times][-1] == [a]


def test_a_repeatedly_stalled_server_still_detects_dead_workers():
    """Each event takes longer than two heartbeats, and other workers keep the server busy."""
    r = roster()
    a, b = join(r, "a", 1), join(r, "b", 2)
    for k in range(1, 5):
        r.heard(b, 0.6 * k)
        silent = r.silent(0.6 * k)
    assert silent == [a]


def test_a_second_process_waits_while_the_first_is_alive_and_then_fences_it():
    r = roster()
    a = join(r, "a", 1)
    with pytest.raises(RetryLater, match="another process is connected as a") as wait:
        r.hello("a", 2, 0.5)
    assert wait.value.retry_s > 0
    r.drop(a)
    b = join(r, "a", 2, 2.0)
    assert b.incarnation > a.incarnation
    assert r.replaced("a", a.incarnation)
    with pytest.raises(RetryLater) as fenced:
        r.hello("a", 1, 2.1)
    assert fenced.value.replaced
    assert fenced.value.retry_s is None


def test_a_stale_hello_replaces_nobody():
    r = roster()
    ghost = r.hello("a", 1, 0.0)  # and nothing after it
    r.drop(ghost)
    join(r, "a", 2, 2.0)
    r.drop(r.members["a"])
    late = r.hello("a", 3, 4.0)  # sent by a process that died before 2 joined
    r.drop(late)
    assert r.hello("a", 2, 6.0).incarnation == 4


def test_frequent_restarts_are_throttled_and_then_banned():
    r, now_s, waits = roster(), 0.0, []
    for nonce in range(1, MAX_RESTARTS + 1):
        try:
            member = join(r, "a", nonce, now_s)
        except RetryLater as refusal:
            waits.append(refusal.retry_s)
            now_s += refusal.retry_s
            member = join(r, "a", nonce, now_s)
        r.drop(member)
    assert waits == [1.0, 2.0, 4.0, 8.0, 16.0][: MAX_RESTARTS - FREE_RESTARTS - 1]
    with pytest.raises(RetryLater, match="a is banned: it restarted 9 times in 120 s") as shut:
        r.hello("a", 99, now_s + 40.0)
    assert shut.value.retry_s is None
    with pytest.raises(RetryLater):
        r.hello("a", 100, now_s + 1e6)
    assert join(r, "b", 1, now_s).node == "b"  # other nodes are unaffected


def test_slots_are_assigned_kept_and_reassigned():
    r = roster(2)
    a, b = join(r, "a", 1), join(r, "b", 2)
    assert {a.slot, b.slot} == {0, 1}
    with pytest.raises(RetryLater, match="all 2 slots are taken"):
        r.hello("c", 3, 0.0)
    r.drop(a)
    c = join(r, "c", 3)
    assert c.slot == a.slot
    r.drop(b)
    assert join(r, "a", 1, 1.0).slot == b.slot  # its old slot is taken


def test_a_worker_without_a_slot_leaves_no_state():
    r = roster(1)
    join(r, "a", 1)
    for nonce in range(2, 50):
        with pytest.raises(RetryLater, match="all 1 slots are taken"):
            r.hello(f"guest {nonce}", nonce, 1.0)
    tables = (r._nonces, r._joins, r._incarnations, r._slots, r.members)
    assert [list(table) for table in tables] == [["a"]] * len(tables)


def test_invalid_engine_options_are_refused(tmp_path):
    (tmp_path / "run.toml").write_text(f"engine = 'zmq(suspect_after_s=7200)'\n{SERVER}")
    with pytest.raises(ConfigError, match=r"run\.toml: suspect_after_s must be from 0\.05"):
        read_served_experiment(tmp_path / "run.toml", {}, [])
