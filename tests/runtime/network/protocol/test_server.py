"""The server and worker protocols, message by message, without a network."""

import json
import resource
from collections import deque

import numpy as np
import pytest
import safetensors.numpy
from rich.console import Console

from offbeat.algorithms.compression import COMPRESSORS
from offbeat.core import model_state
from offbeat.core.errors import ConfigError, Fenced, PeerError, Refused
from offbeat.core.system import retain_freed_memory
from offbeat.runtime.cli.status import build_status_table
from offbeat.runtime.compute.backend import JobFailed, ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import messages, wire
from offbeat.runtime.network.protocol.channel import WINDOW
from offbeat.runtime.network.protocol.membership import GRAVE, MAX_OFFENCES, MAX_STRIKES
from offbeat.runtime.network.protocol.server import ServerProtocol
from offbeat.runtime.network.protocol.worker import WorkerProtocol
from offbeat.workers.work.compressed import SENT

D = 4
X = np.arange(float(D))
X.flags.writeable = False
KINDS = messages.kinds(X, {})


(AGAIN,) = wire.split_message("again", messages.RejoinRequest())


class Site:
    """A server protocol and named worker protocols, connected without loss."""

    def __init__(self, names="ab", slots=2, kinds=KINDS, incarnation=1, package="1"):
        self.kinds, self.now_s, self.events = kinds, 0.0, []
        self.hub = ServerProtocol("r", "text", kinds, slots, incarnation, Liveness(1.0), package)
        self.spokes = {}
        for number, name in enumerate(names, 1):
            self.spokes[name] = WorkerProtocol(name, number, "1", f"{name}:1", 0.0)
        self.settle()

    def settle(self):
        """Deliver messages until none is pending."""
        for _ in range(50):
            self.hub.tick(self.now_s)
            for name, spoke in self.spokes.items():
                spoke.tick(self.now_s)
                if spoke.welcome is not None:
                    spoke.ready(self.kinds, self.now_s)
                while spoke.outbox or spoke.feed(self.now_s):
                    self.receive(name, spoke.outbox.pop(0))
            while self.hub.outbox or self.hub.feed(self.now_s):
                address, frames = self.hub.outbox.pop(0)
                if (spoke := self.spokes.get(address.decode())) is not None:
                    spoke.receive([bytes(frame) for frame in frames], self.now_s)
            self.events += self.hub.events
            self.hub.events = []
            self.now_s += 0.01

    def receive(self, name, frames):
        self.hub.receive(name.encode(), name, [bytes(frame) for frame in frames], self.now_s)

    def order(self, serial, worker, step=0, x=X):
        job = Job(serial, worker, serial, x, step)
        self.hub.submit(job, self.now_s)
        self.settle()
        return job

    def answer(self, name, payload=None, loss=1.0):
        spoke = self.spokes[name]
        job = spoke.take()
        made = job.x * 2 if payload is None else payload
        spoke.answer(job.set_result(loss, made), self.now_s)
        self.settle()

    def heard(self, kind):
        found = [event for event in self.events if isinstance(event, kind)]
        self.events = [event for event in self.events if not isinstance(event, kind)]
        return found


def slot(site, name):
    return site.hub.members[name].slot


def test_a_job_is_answered():
    site = Site()
    assert [gone.worker for gone in site.heard(ProcessLost)] == [0, 1]
    assert {back.worker for back in site.heard(ProcessReady)} == {0, 1}
    site.order(7, slot(site, "a"))
    site.answer("a")
    (answer,) = site.heard(Job)
    assert (answer.serial, answer.loss) == (7, 1.0)
    np.testing.assert_array_equal(answer.payload, 2 * X)


def test_attachments_are_optional_and_arrive_with_their_result():
    site = Site("a", 1, kinds=KINDS | messages.LOOP_KINDS)
    assert messages.manifest(site.kinds) == messages.manifest(KINDS)
    site.order(0, 0), site.order(1, 0)
    buffers = {"mean": np.arange(wire.PIECE_BYTES / 3), "count": np.array(7)}  # three messages
    site.spokes["a"].jobs[0].buffers = buffers
    site.answer("a"), site.answer("a")
    first, second = site.heard(Job)
    np.testing.assert_equal(first.buffers, buffers)
    assert second.buffers is None


CONSTANTS = safetensors.numpy.save({"frozen": X}, {"keys": '["frozen"]'})


@pytest.mark.parametrize(
    ("name", "data", "why"),
    [
        ("buffers", b"garbage", "buffers cannot be read"),
        ("constants", b"garbage", "constant tensors cannot be read"),
        ("constants", CONSTANTS[:-1], "constant tensors cannot be read"),
        ("buffers", bytes(1001), "buffers exceed 1000 bytes"),
    ],
    ids=["buffers", "header", "truncated", "too large"],
)
def test_a_bad_attachment_bans_its_sender(name, data, why, monkeypatch):
    monkeypatch.setattr(model_state, "MAX_STATE_BYTES", 1000)
    site = Site("a", 1, kinds=KINDS | messages.LOOP_KINDS)
    site.order(0, 0)
    site.spokes["a"]._attach(name, data, site.now_s)
    site.answer("a")
    assert not site.heard(Job)
    assert why in site.heard(ProcessLost)[-1].why
    assert isinstance(site.spokes["a"].error, Refused)


def test_a_model_is_sent_once(monkeypatch):
    monkeypatch.setattr(wire, "INLINE_BYTES", 0)
    site = Site("a", 1)
    sent = []
    flush = site.hub._flush
    site.hub._flush = lambda seat, now_s: (flush(seat, now_s), sent.extend(site.hub.outbox))[0]
    for serial in range(3):
        site.order(serial, 0)
    works = [frames for _, frames in sent if len(frames) > 1]
    assert len({id(frames[0]) for frames in works}) == 1
    for _ in range(3):
        site.answer("a")
    for answer in site.heard(Job):
        np.testing.assert_array_equal(answer.payload, 2 * X)


def test_a_large_result_is_sent_before_the_next_job_starts(monkeypatch):
    """The window is full, so queued pieces would otherwise wait for the next job to finish."""
    monkeypatch.setattr(wire, "PIECE_BYTES", 8)
    x = np.arange(2.0 * WINDOW)
    site = Site("a", 1, kinds=messages.kinds(x, {}))
    site.order(0, 0, x=x)
    site.order(1, 0, x=x)
    spoke = site.spokes["a"]
    assert not spoke.is_congested
    job = spoke.take()
    spoke.answer(job.set_result(1.0, 2 * x), site.now_s)
    assert spoke.is_congested
    assert len(spoke.outbox) == WINDOW
    site.settle()
    assert not spoke.is_congested
    np.testing.assert_array_equal(site.heard(Job)[0].payload, 2 * x)
    assert spoke.take().serial == 2  # it arrived meanwhile


def test_large_models_reuse_their_buffers():
    """Touching new pages costs as much as filling them."""
    assert retain_freed_memory()
    x = np.zeros(2**18)
    site, faults = Site("a", 1, kinds=messages.kinds(x, {})), []
    for serial in range(12):
        site.order(serial, 0, serial, np.full_like(x, serial))
        spoke = site.spokes["a"]
        job = spoke.take()
        assert job.x[0] == job.x[-1] == serial
        spoke.answer(job.set_result(1.0, job.x + 1), site.now_s)
        site.settle()
        assert site.heard(Job)[0].payload[-1] == serial + 1
        faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt)
    assert faults[-1] - faults[5] < x.nbytes / resource.getpagesize()  # for 6 models and results


def test_an_exception_in_a_job_is_reported():
    site = Site()
    site.order(7, slot(site, "a"))
    spoke = site.spokes["a"]
    spoke.failed(spoke.take(), "Traceback: here", site.now_s)
    site.settle()
    assert [(f.job.serial, f.why) for f in site.heard(JobFailed)] == [(7, "Traceback: here")]


def test_a_leaving_worker_returns_its_jobs():
    site = Site()
    site.heard(ProcessLost)
    mine = slot(site, "a")
    site.order(7, mine)
    site.spokes["a"].leave("its machine is wanted", site.now_s)
    left = site.spokes.pop("a")
    for frames in left.outbox:
        site.receive("a", frames)
    site.settle()
    assert site.heard(ProcessLost) == [ProcessLost(mine, "its machine is wanted")]
    assert site.hub.jobs.outstanding == {}


@pytest.mark.parametrize("done", [True, False])
def test_a_worker_waiting_for_a_slot_learns_of_the_end(done):
    """This includes a worker that first connects after the end."""
    site = Site("abc", 2)
    (waits,) = [spoke for spoke in site.spokes.values() if spoke.state == "calling"]
    assert waits.last_said == "all 2 slots are taken"
    site.hub.over("the run is over", done, site.now_s)
    site.spokes["late"] = WorkerProtocol("late", 10, "1", "late:1", site.now_s)
    site.settle()
    assert site.hub.pending() == 0  # so that the server need not wait for their silence
    assert {spoke.state for spoke in site.spokes.values()} == {"over" if done else "calling"}
    assert {waits.last_said, site.spokes["late"].last_said} == {"the run is over"}


def test_a_cancelled_job_is_not_computed():
    site = Site("a", 1)
    site.order(1, 0)
    site.hub.cancel(site.order(2, 0), site.now_s)
    site.settle()
    assert len(site.spokes["a"].jobs) == 1
    site.answer("a")
    assert [answer.serial for answer in site.heard(Job)] == [1]


# -- Non-finite results ----------------------------------------------------------------------------


def test_a_result_that_is_non_finite_on_two_nodes_ends_the_run():
    site = Site()
    site.order(7, slot(site, "a"))
    site.answer("a", X * np.nan)
    assert site.heard(Job) == []  # the job is repeated on b
    site.answer("b", np.full(D, np.inf))
    (answer,) = site.heard(Job)
    assert answer.serial == 7
    assert np.isnan(answer.loss)
    assert site.hub.counts["not_finite"] == 2
    assert site.hub.membership.quarantined == {}


def test_a_non_finite_job_is_repeated_if_the_second_node_is_lost():
    """The first node may be faulty, so the run does not end yet."""
    site = Site("abc", 3)
    site.order(7, slot(site, "a"))
    site.answer("a", X * np.nan)
    asked = "b" if site.spokes["b"].jobs else "c"
    site.spokes[asked].leave("its machine is wanted", site.now_s)
    left = site.spokes.pop(asked)
    for frames in left.outbox:
        site.receive(asked, frames)
    site.settle()
    assert site.heard(Job) == []
    (failed,) = site.heard(JobFailed)
    assert failed.job.serial == 7
    assert "not finite at a" in failed.why
    site.order(7, slot(site, "a"))
    site.answer("a", X * np.nan)
    (other,) = {"b", "c"} - {asked}
    site.answer(other)
    (answer,) = site.heard(Job)
    np.testing.assert_array_equal(answer.payload, 2 * X)


def test_the_same_node_twice_is_no_second_opinion():
    site = Site()
    for _ in range(2):
        site.order(7, slot(site, "a"))
        site.answer("a", X * np.nan)
        assert site.heard(Job) == []
        spoke = site.spokes["b"]
        spoke.failed(spoke.take(), "Traceback: here", site.now_s)
        site.settle()
        assert [(f.job.serial, f.why) for f in site.heard(JobFailed)] == [(7, "Traceback: here")]


def test_a_node_with_uniquely_non_finite_results_is_banned():
    site = Site()
    for serial in range(MAX_STRIKES):
        assert "a" in site.hub.members
        site.order(serial, slot(site, "a"))
        site.answer("a", X * np.nan)
        site.answer("b")
        (answer,) = site.heard(Job)
        np.testing.assert_array_equal(answer.payload, 2 * X)
    assert "results in a row were not finite" in site.hub.membership.quarantined["a"]
    assert isinstance(site.spokes["a"].error, Refused)
    assert "b" in site.hub.members


def test_large_finite_values_are_accepted():
    site = Site("a", 1)
    site.order(7, 0)
    site.answer("a", np.full(D, 1e200))
    assert site.heard(Job)[0].loss == 1.0


def test_a_nan_from_the_only_node_is_reported_at_once():
    site = Site("a", 1)
    site.order(7, 0)
    site.answer("a", X * np.nan)
    assert np.isnan(site.heard(Job)[0].loss)


# -- Misbehaving workers ---------------------------------------------------------------------------


def forged(site, name, kind, body, arrays=None, **changes):
    """Send a forged message in place of the next one from ``name``."""
    spoke = site.spokes[name]
    (parcel,) = wire.split_message(kind, body, arrays)
    said = {
        "run": "r", "node": name, "incarnation": spoke.incarnation, "to": 1,
        "sequence": spoke._link._base + len(spoke._link._in_flight) + 1, "acknowledged": 0,
    }  # fmt: skip
    site.receive(name, wire.pack(parcel, **(said | changes)))
    site.settle()


RESULT = {"payload": X}


@pytest.mark.parametrize(
    ("name", "changes", "job"),
    [
        ("unknown_job", {}, 99),
        ("wrong_node", {"node": "b"}, 1),
        ("wrong_run", {"run": "another"}, 1),
        ("old_incarnation", {"incarnation": 17}, 1),
        ("old_incarnation", {"to": 17}, 1),
        ("stale_job", {}, 1),
    ],
)
def test_each_rejected_result_is_counted_by_reason(name, changes, job):
    site = Site()
    given = site.order(7, slot(site, "a"))
    if name == "stale_job":
        site.hub.cancel(given, site.now_s)
    site.heard(ProcessLost)
    forged(site, "a", "result", messages.ResultMessage(job, 1.0, 0.1), RESULT, **changes)
    assert site.hub.counts[name] == 1
    assert site.heard(Job) == []


@pytest.mark.parametrize("payload", [X.astype(np.float32), np.ones(D + 1), np.ones((1, D))])
def test_invalid_arrays_are_counted_and_eventually_close_the_connection(payload):
    site = Site()
    site.order(7, slot(site, "a"))
    for count in range(1, MAX_OFFENCES + 1):
        assert "a" in site.hub.members
        forged(site, "a", "result", messages.ResultMessage(1, 1.0, 0.1), {"payload": payload})
        assert site.hub.counts["bad_array"] == count
    assert "a" not in site.hub.members
    assert site.hub.cuts[-1][0] == b"a"
    assert site.heard(Job) == []
    assert "b" in site.hub.members


# -- Compressed updates ----------------------------------------------------------------------------

CODED = messages.kinds(X, {SENT: np.zeros((1, D)), "momentum": np.zeros((1, D))})
(FRAME,) = COMPRESSORS.parse("topk(1)").compress(X).encode()


def test_a_compressed_update_travels_as_its_encoded_frame():
    site, momentum = Site("a", 1, CODED), np.ones((1, D))
    site.order(7, 0)
    spoke = site.spokes["a"]
    job = spoke.take()
    spoke.answer(job.set_result(1.0, FRAME, {"momentum": momentum}), site.now_s)
    (frames,) = spoke.outbox
    head = wire.Reader("r", CODED).read(frames).head
    assert [one.data for one in head.arrays] == [FRAME, momentum.tobytes()]
    site.settle()
    (answer,) = site.heard(Job)
    np.testing.assert_array_equal(answer.payload, [0, 0, 0, 3])
    assert (answer.nbytes, list(answer.worker_state)) == (len(FRAME), ["momentum"])


@pytest.mark.parametrize(
    ("name", "arrays"),
    [
        ("peer_error", {"payload": b"garbage"}),
        ("peer_error", {"payload": FRAME[:-1]}),
        ("peer_error", {"payload": FRAME + b"0"}),
        ("peer_error", {"payload": COMPRESSORS["topk"](1).compress(np.ones(D + 1)).encode()[0]}),
        ("bad_array", {"payload": COMPRESSORS["topk"](1).compress(np.ones(D, "f4")).encode()[0]}),
        ("bad_array", {"payload": FRAME, "kept.sent": np.ones((1, D))}),
        ("too_large", {"payload": bytes(2**16 + 60)}),
    ],
)
def test_invalid_frames_close_the_connection(name, arrays):
    site, momentum = Site(kinds=CODED), {"kept.momentum": np.ones((1, D))}
    site.order(7, slot(site, "a"))
    for count in range(1, MAX_OFFENCES + 1):
        assert "a" in site.hub.members
        forged(site, "a", "result", messages.ResultMessage(1, 1.0, 0.1), arrays | momentum)
        assert site.hub.counts[name] == count
    assert "a" not in site.hub.members
    assert site.hub.cuts[-1][0] == b"a"
    assert site.heard(Job) == []
    assert "b" in site.hub.members


def test_a_stateful_job_is_not_repeated_on_another_worker():
    site = Site(kinds=messages.kinds(X, {SENT: np.zeros((1, D))}))
    site.order(7, slot(site, "a"))
    site.answer("a", FRAME, loss=np.nan)
    (answer,) = site.heard(Job)
    assert np.isnan(answer.loss)
    assert not site.spokes["b"].jobs


def test_a_result_for_another_nodes_job_is_rejected():
    site = Site()
    site.order(7, slot(site, "b"))
    forged(site, "a", "result", messages.ResultMessage(1, 1.0, 0.1), RESULT)
    assert site.hub.counts["wrong_node"] == 1
    assert "a" in site.hub.membership.quarantined
    site.answer("b")
    assert [answer.serial for answer in site.heard(Job)] == [7]


def test_server_messages_from_a_worker_are_rejected():
    site = Site()
    for kind, body in (("cancel", messages.Cancel(1)), ("over", messages.Over("", True))):
        forged(site, "a", kind, body, sequence=site.hub.members["a"].link.acknowledged + 1)
    assert site.hub.counts["bad_header"] == 2
    assert site.spokes["b"].state == "working"


def test_a_replayed_message_changes_nothing():
    site = Site("a", 1)
    site.order(7, 0)
    spoke = site.spokes["a"]
    job = spoke.take()
    spoke.answer(job.set_result(1.0, 2 * X), site.now_s)
    recorded = [[bytes(frame) for frame in frames] for frames in spoke.outbox]
    site.settle()
    assert len(site.heard(Job)) == 1
    for _ in range(5):
        for frames in recorded:
            site.receive("a", frames)
    site.settle()
    assert site.heard(Job) == []
    assert site.hub.members["a"].link.duplicates == 5


def test_another_version_is_refused_with_both_named():
    site = Site("a", 1, package="2")
    fate = site.spokes["a"].error
    assert isinstance(fate, Refused)
    assert "runs offbeat 1 and the server runs offbeat 2. Upgrade the worker to 2." in str(fate)
    assert site.hub.members == {}


def test_another_task_is_refused_with_the_difference():
    site = Site("", 1)
    spoke = site.spokes["a"] = WorkerProtocol("a", 1, "1", "a:1", site.now_s)
    for _ in range(5):
        spoke.tick(site.now_s)
        for frames in spoke.outbox:
            site.receive("a", frames)
        spoke.outbox.clear()
        for _, frames in site.hub.outbox:
            spoke.receive([bytes(frame) for frame in frames], site.now_s)
        site.hub.outbox.clear()
        if spoke.welcome is not None:
            break
        site.now_s += 1
    other = messages.kinds(np.zeros(D + 1), {})
    with pytest.raises(ConfigError, match=r"work\.x <f8\[5\].*server has .*work\.x <f8\[4\]"):
        spoke.ready(other, site.now_s)
    for frames in spoke.outbox:
        site.receive("a", frames)
    assert "a" not in site.hub.members


# -- Replaced servers ------------------------------------------------------------------------------


def test_messages_from_a_replaced_server_are_ignored():
    old, new = Site("a", 1), Site("", 1, incarnation=2)
    spoke = new.spokes["a"] = old.spokes["a"]
    new.now_s = old.now_s
    new.order(3, 0)
    spoke.outbox.append(spoke._pack_unsequenced("pulse", messages.WorkerHeartbeat(), 0))
    new.settle()
    assert (spoke.server, spoke.state) == (2, "working")
    old.hub.submit(Job(9, 0, 0, X), old.now_s)
    for _, frames in old.hub.outbox:
        spoke.receive([bytes(frame) for frame in frames], old.now_s)
    assert not spoke.jobs
    assert (spoke.server, spoke.state) == (2, "working")  # the server is not misled by them either


def test_a_replaced_worker_process_ends():
    site = Site("a", 1)
    first = site.spokes.pop("a")
    for _ in range(40):
        site.now_s += 0.1
        site.hub.tick(site.now_s)
    site.spokes["a"] = WorkerProtocol("a", 2, "1", "a:2", site.now_s)
    site.settle()
    assert site.spokes["a"].state == "working"
    first.tick(site.now_s)
    for frames in first.outbox:
        site.hub.receive(b"elsewhere", "a", [bytes(frame) for frame in frames], site.now_s)
    for address, frames in site.hub.outbox:
        if address == b"elsewhere":
            first.receive([bytes(frame) for frame in frames], site.now_s)
    assert isinstance(first.error, Fenced)


def test_a_worker_leaves_a_server_that_sends_invalid_messages():
    site = Site("a", 1)
    for _ in range(MAX_OFFENCES):
        site.spokes["a"].receive([b"nonsense"], site.now_s)
    assert isinstance(site.spokes["a"].error, PeerError)


def test_status():
    site = Site()
    site.order(7, slot(site, "a"), step=3)
    site.answer("a", loss=0.25)
    status = site.hub.status(site.now_s)
    assert (status["jobs"], status["slots"], status["step"]) == (1, 2, 3)
    assert (status["alive"], status["taking_part"]) == (2, 0)
    site.order(8, slot(site, "b"))
    site.spokes.pop("a")  # it is silent from now on
    site.settle()
    site.settle()
    status = site.hub.status(site.now_s)
    assert (status["alive"], status["taking_part"]) == (1, 1)
    rows = {row["node"]: row for row in status["workers"]}
    assert (rows["a"]["jobs"], rows["a"]["loss"], rows["a"]["state"]) == (1, 0.25, "suspected")
    assert (rows["b"]["jobs"], rows["b"]["state"]) == (0, "here")


@pytest.mark.parametrize("before", [1, 5])
def test_a_worker_continues_with_another_run_at_the_same_address(before):
    site = Site("a", 1, incarnation=before)
    spoke = site.spokes["a"]
    site.order(1, 0)
    assert (spoke.state, spoke.incarnation, spoke.server) == ("working", 1, before)
    site.hub = ServerProtocol("another", "text", KINDS, 1, 1, Liveness(1.0), "1")
    spoke.receive(site.hub._pack(AGAIN, 0, 0), site.now_s)
    site.now_s += 10
    site.settle()
    assert (spoke.state, spoke.run, spoke.incarnation) == ("working", "another", 1)
    assert spoke.take() is None  # its old jobs are dropped
    site.order(7, 0)
    site.answer("a")
    assert [answer.serial for answer in site.heard(Job)] == [7]


def test_an_idle_worker_is_found_after_reconnecting():
    site = Site("a", 1)
    site.order(1, 0)
    site.answer("a")  # the worker is now idle
    site.spokes["elsewhere"] = site.spokes.pop("a")  # its connection broke and was re-established

    def receive(name, frames):
        site.hub.receive(name.encode(), "a", [bytes(frame) for frame in frames], site.now_s)

    site.receive = receive
    site.order(2, 0)
    for _ in range(5):
        site.settle()
    assert [job.serial for job in site.spokes["elsewhere"].jobs] == [2]


def test_a_model_arrives_although_one_of_its_streams_breaks(monkeypatch):
    monkeypatch.setattr(wire, "PIECE_BYTES", 8)
    x = np.arange(2.0 * WINDOW)
    site, alive, far_s = Site("", 1, kinds=messages.kinds(x, {})), deque("012"), 1e6
    spoke = WorkerProtocol("a", 1, "1", "a:1", 0.0, far_s, streams=3)
    site.hub._resend_s = far_s  # only messages lost with a stream are retransmitted
    site.spokes = dict.fromkeys(alive, spoke)

    def receive(_, frames):
        alive.rotate()
        frames = [bytes(frame) for frame in frames]
        site.hub.receive(alive[0].encode(), "a", frames, site.now_s)

    site.receive = receive
    site.settle()
    site.order(1, 0, x=x)
    assert site.hub.status(site.now_s)["resends"] == 0
    alive.remove("1")
    del site.spokes["1"]
    site.order(2, 0, x=-x)
    assert [job.serial for job in spoke.jobs] == [1]  # a third of the next model is lost
    alive.append("3")
    site.spokes["3"] = spoke
    spoke.lost(site.now_s)
    site.settle()
    assert [job.serial for job in spoke.jobs] == [1, 2]
    np.testing.assert_array_equal(spoke.jobs[1].x, -x)


def test_a_late_rejoin_request_after_a_welcome_is_ignored():
    """The server's reply to the previous incarnation can arrive after the welcome."""
    spoke = Site("a", 1, incarnation=2).spokes["a"]
    for server, state in ((1, "working"), (2, "calling")):
        (parcel,) = wire.split_message("again", messages.RejoinRequest(server))
        frames = wire.pack(parcel, run="r", node="server", incarnation=2, to=spoke.incarnation)
        spoke.receive([bytes(frame) for frame in frames], 0.0)
        assert spoke.state == state


def test_harmless_errors_do_not_count_as_offences():
    spoke = Site("a", 1).spokes["a"]
    spoke.counts.update(rejoins=5, in_vain=5, unsent=50)
    spoke.receive([b"x"], 0.0)
    assert spoke.error is None


def test_a_training_loop_is_refused_by_a_run_of_ordinary_workers():
    site = Site("", 2)
    site.spokes = {n: WorkerProtocol(n, i, "1", n, 0.0) for i, n in enumerate("ab", 1)}
    liar = site.spokes["a"]
    ready = liar.ready
    liar.ready = lambda kinds, now_s: ready(kinds, now_s, '[["w",[7]]]')
    site.settle()
    assert site.spokes["b"].state == "working"
    assert "this run has ordinary workers" in str(liar.error)


def test_the_shapes_of_a_loop_define_the_model():
    for text in ("", '[["w",[7]]]', '[["w",[2]],["w",[2]]]', '[["w",[4]],'):
        site = Site("", 1)
        site.hub.dim = D
        spoke = site.spokes["a"] = WorkerProtocol("a", 1, "1", "a", 0.0)
        ready = spoke.ready
        spoke.ready = lambda kinds, now_s, ready=ready, text=text: ready(kinds, now_s, text)
        site.settle()
        assert (site.hub.shapes, site.heard(ProcessReady)) == ("", [])


@pytest.mark.parametrize("spent_s", [float("nan"), float("inf"), -1.0])
def test_an_impossible_compute_time_is_rejected(spent_s):
    site = Site("a", 1)
    site.order(1, 0)
    job = site.spokes["a"].take()
    site.spokes["a"].answer(job.set_result(1.0, X, spent_s=spent_s), site.now_s)
    site.settle()
    assert not site.heard(Job)


def test_the_status_is_json_without_terminal_control_codes():
    site = Site(["a[/x]\x1b[2J"], 1)
    text = json.dumps(site.hub.status(site.now_s))
    (row,) = json.loads(text, parse_constant=pytest.fail)["workers"]
    assert row["loss"] is None
    table = build_status_table(json.loads(text))
    console = Console(width=200)
    with console.capture() as said:
        console.print(table)
    assert "a[/x]?[2J" in said.get()


def test_a_banned_node_gets_no_status():
    site = Site("a", 1)
    site.hub._ban(site.hub.members["a"], "it misbehaves")
    site.hub.outbox.clear()
    forged(site, "a", "ask", messages.StatusRequest(), run="", sequence=0)
    assert site.hub.counts["wrong_node"] == 1
    assert (b"a", "wrong_node") in site.hub.cuts


def test_a_worker_with_a_mismatched_key_name_is_told_and_can_rejoin():
    site = Site("b", 2)
    spoke = WorkerProtocol("a", 7, "1", "there", site.now_s)
    spoke.tick(site.now_s)
    ((hello,), site.hub.cuts) = spoke.outbox, []
    site.hub.receive(b"there", "ann", [bytes(frame) for frame in hello], site.now_s)
    # It must be able to read the reply.
    assert (site.hub.counts["wrong_node"], site.hub.cuts) == (1, [])
    for address, frames in site.hub.outbox:
        if address == b"there":
            spoke.receive([bytes(frame) for frame in frames], site.now_s)
    assert isinstance(spoke.error, Refused)
    assert "its key is listed as ann, but it is named a" in str(spoke.error)
    assert site.hub.membership.quarantined == {}
    assert list(site.hub.members) == ["b"]


def test_a_revoked_worker_is_ignored_until_it_is_listed_again():
    site = Site("ab", 2)
    site.hub.revoke("a")
    assert list(site.hub.members) == ["b"]
    (parcel,) = wire.split_message("hello", messages.Hello(7, "1", "there"))
    hello = [bytes(frame) for frame in wire.pack(parcel, run="", node="a", incarnation=0)]
    site.hub.cuts.clear()
    site.hub.receive(b"again", "", hello, site.now_s)  # its key is not in the list
    assert list(site.hub.members) == ["b"]
    assert site.hub.cuts == [(b"again", "wrong_node")]
    site.hub.receive(b"again", "a", hello, site.now_s)  # its key is listed again
    assert sorted(site.hub.members) == ["a", "b"]


def test_penalties_depend_on_the_kind_of_error():
    """Messages that a correct node could have in flight are tolerated longer than others."""
    site = Site("a", 1)
    (parcel,) = wire.split_message("pulse", messages.WorkerHeartbeat())
    late = wire.pack(parcel, run="r", node="a", incarnation=1, to=site.hub.incarnation + 1)
    other = wire.pack(parcel, run="another", node="a", incarnation=1)
    (parcel,) = wire.split_message("ask", messages.StatusRequest())
    ask = wire.pack(parcel, run="", node="z", incarnation=0)
    blames = [
        site.hub.receive(b"z", None, [bytes(frame) for frame in frames], site.now_s)
        for frames in (late, other, [b"no header"], ask)
    ]
    assert blames == [1, 1, GRAVE, 0]


def test_frequent_status_requests_are_answered_from_a_cache(monkeypatch):
    site, looked = Site("a", 1), []
    status = site.hub.status
    monkeypatch.setattr(site.hub, "status", lambda now_s: looked.append(now_s) or status(now_s))
    (parcel,) = wire.split_message("ask", messages.StatusRequest())
    ask = [bytes(frame) for frame in wire.pack(parcel, run="", node="z", incarnation=0)]
    for _ in range(100):
        site.hub.receive(b"z", None, ask, site.now_s)
    assert len(looked) == 1
    assert len(site.hub.outbox) == 100
    site.hub.receive(b"z", None, ask, site.now_s + site.hub.liveness.tick_s)
    assert len(looked) == 2
