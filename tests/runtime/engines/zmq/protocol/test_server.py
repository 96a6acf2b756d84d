"""A server and its workers, message by message, without a network between them."""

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
from offbeat.core.tensors import keep_freed
from offbeat.runtime.cli.status import shown
from offbeat.runtime.compute.backend import JobFailed, ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.zmq.protocol import messages as say
from offbeat.runtime.engines.zmq.protocol import wire
from offbeat.runtime.engines.zmq.protocol.channel import WINDOW
from offbeat.runtime.engines.zmq.protocol.membership import GRAVE, MAX_OFFENCES, MAX_STRIKES
from offbeat.runtime.engines.zmq.protocol.server import ServerProtocol
from offbeat.runtime.engines.zmq.protocol.worker import WorkerProtocol
from offbeat.runtime.experiment.engines import Liveness
from offbeat.workers.work.compressed import SENT

D = 4
X = np.arange(float(D))
X.flags.writeable = False
KINDS = say.kinds(X, {})


(AGAIN,) = wire.split_message("again", say.RejoinRequest())


class Site:
    """A hub, spokes by name, and messages that all arrive."""

    def __init__(self, names="ab", slots=2, kinds=KINDS, incarnation=1, package="1"):
        self.kinds, self.now_s, self.events = kinds, 0.0, []
        self.hub = ServerProtocol("r", "text", kinds, slots, incarnation, Liveness(1.0), package)
        self.spokes = {}
        for number, name in enumerate(names, 1):
            self.spokes[name] = WorkerProtocol(name, number, "1", f"{name}:1", 0.0)
        self.settle()

    def settle(self):
        """Until nobody has anything to say."""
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
        spoke.answer(job.answered(loss, made), self.now_s)
        self.settle()

    def heard(self, kind):
        found = [event for event in self.events if isinstance(event, kind)]
        self.events = [event for event in self.events if not isinstance(event, kind)]
        return found


def slot(site, name):
    return site.hub.members[name].slot


def test_an_order_is_answered():
    site = Site()
    assert [gone.worker for gone in site.heard(ProcessLost)] == [0, 1]
    assert {back.worker for back in site.heard(ProcessReady)} == {0, 1}
    site.order(7, slot(site, "a"))
    site.answer("a")
    (answer,) = site.heard(Job)
    assert (answer.serial, answer.loss) == (7, 1.0)
    np.testing.assert_array_equal(answer.payload, 2 * X)


def test_attachments_are_optional_and_arrive_with_their_result():
    site = Site("a", 1, kinds=KINDS | say.LOOP_KINDS)
    assert say.manifest(site.kinds) == say.manifest(KINDS)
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
def test_a_bad_attachment_shuts_its_sender_out(name, data, why, monkeypatch):
    monkeypatch.setattr(model_state, "MAX_STATE_BYTES", 1000)
    site = Site("a", 1, kinds=KINDS | say.LOOP_KINDS)
    site.order(0, 0)
    site.spokes["a"]._attach(name, data, site.now_s)
    site.answer("a")
    assert not site.heard(Job)
    assert why in site.heard(ProcessLost)[-1].why
    assert isinstance(site.spokes["a"].error, Refused)


def test_a_model_travels_once(monkeypatch):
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


def test_a_large_result_is_out_before_the_next_job_is_begun(monkeypatch):
    """The window is full: what waits for it would wait for the next job's end, too."""
    monkeypatch.setattr(wire, "PIECE_BYTES", 8)
    x = np.arange(2.0 * WINDOW)
    site = Site("a", 1, kinds=say.kinds(x, {}))
    site.order(0, 0, x=x)
    site.order(1, 0, x=x)
    spoke = site.spokes["a"]
    assert not spoke.is_congested
    job = spoke.take()
    spoke.answer(job.answered(1.0, 2 * x), site.now_s)
    assert spoke.is_congested
    assert len(spoke.outbox) == WINDOW
    site.settle()
    assert not spoke.is_congested
    np.testing.assert_array_equal(site.heard(Job)[0].payload, 2 * x)
    assert spoke.take().serial == 2  # which came meanwhile


def test_large_models_come_into_memory_that_was_used_before():
    """To touch new pages costs as much as to fill them."""
    assert keep_freed()
    x = np.zeros(2**18)
    site, faults = Site("a", 1, kinds=say.kinds(x, {})), []
    for serial in range(12):
        site.order(serial, 0, serial, np.full_like(x, serial))
        spoke = site.spokes["a"]
        job = spoke.take()
        assert job.x[0] == job.x[-1] == serial
        spoke.answer(job.answered(1.0, job.x + 1), site.now_s)
        site.settle()
        assert site.heard(Job)[0].payload[-1] == serial + 1
        faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt)
    assert faults[-1] - faults[5] < x.nbytes / resource.getpagesize()  # of 6 models and results


def test_code_that_raises_is_told():
    site = Site()
    site.order(7, slot(site, "a"))
    spoke = site.spokes["a"]
    spoke.failed(spoke.take(), "Traceback: here", site.now_s)
    site.settle()
    assert [(f.job.serial, f.why) for f in site.heard(JobFailed)] == [(7, "Traceback: here")]


def test_who_leaves_hands_back():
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
def test_who_waits_for_a_place_is_told_of_the_end(done):
    """Also who asks only then."""
    site = Site("abc", 2)
    (waits,) = [spoke for spoke in site.spokes.values() if spoke.state == "calling"]
    assert waits.last_said == "all 2 slots are taken"
    site.hub.over("the run is over", done, site.now_s)
    site.spokes["late"] = WorkerProtocol("late", 10, "1", "late:1", site.now_s)
    site.settle()
    assert site.hub.pending() == 0  # so that it need not wait until they are silent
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


# -- Results that are not finite -----------------------------------------------------------------


def test_what_two_nodes_find_not_finite_is_the_runs_fault():
    site = Site()
    site.order(7, slot(site, "a"))
    site.answer("a", X * np.nan)
    assert site.heard(Job) == []  # b is asked
    site.answer("b", np.full(D, np.inf))
    (answer,) = site.heard(Job)
    assert answer.serial == 7
    assert np.isnan(answer.loss)
    assert site.hub.counts["not_finite"] == 2
    assert site.hub.membership.quarantined == {}


def test_what_is_not_finite_is_computed_again_where_the_second_node_is_gone():
    """It may have been the first one's own fault: the run does not end for it yet."""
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


def test_one_node_twice_is_no_second_opinion():
    site = Site()
    for _ in range(2):
        site.order(7, slot(site, "a"))
        site.answer("a", X * np.nan)
        assert site.heard(Job) == []
        spoke = site.spokes["b"]
        spoke.failed(spoke.take(), "Traceback: here", site.now_s)
        site.settle()
        assert [(f.job.serial, f.why) for f in site.heard(JobFailed)] == [(7, "Traceback: here")]


def test_a_node_whose_results_alone_are_not_finite_is_shut_out():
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


def test_large_but_finite_is_finite():
    site = Site("a", 1)
    site.order(7, 0)
    site.answer("a", np.full(D, 1e200))
    assert site.heard(Job)[0].loss == 1.0


def test_a_lonely_nodes_nan_is_told_at_once():
    site = Site("a", 1)
    site.order(7, 0)
    site.answer("a", X * np.nan)
    assert np.isnan(site.heard(Job)[0].loss)


# -- Peers that do wrong -------------------------------------------------------------------------


def forged(site, name, kind, body, arrays=None, **changes):
    """A message in place of ``name``'s next one."""
    spoke = site.spokes[name]
    (parcel,) = wire.split_message(kind, body, arrays)
    said = {
        "run": "r", "node": name, "incarnation": spoke.incarnation, "to": 1,
        "sequence": spoke._link._base + len(spoke._link._flight) + 1, "acknowledged": 0,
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
def test_a_result_that_does_not_count_has_a_name(name, changes, job):
    site = Site()
    given = site.order(7, slot(site, "a"))
    if name == "stale_job":
        site.hub.cancel(given, site.now_s)
    site.heard(ProcessLost)
    forged(site, "a", "result", say.ResultMessage(job, 1.0, 0.1), RESULT, **changes)
    assert site.hub.counts[name] == 1
    assert site.heard(Job) == []


@pytest.mark.parametrize("payload", [X.astype(np.float32), np.ones(D + 1), np.ones((1, D))])
def test_wrong_arrays_are_counted_and_at_last_cost_the_connection(payload):
    site = Site()
    site.order(7, slot(site, "a"))
    for count in range(1, MAX_OFFENCES + 1):
        assert "a" in site.hub.members
        forged(site, "a", "result", say.ResultMessage(1, 1.0, 0.1), {"payload": payload})
        assert site.hub.counts["bad_array"] == count
    assert "a" not in site.hub.members
    assert site.hub.cuts[-1][0] == b"a"
    assert site.heard(Job) == []
    assert "b" in site.hub.members


# -- Compressed updates ----------------------------------------------------------------------------

CODED = say.kinds(X, {SENT: np.zeros((1, D)), "momentum": np.zeros((1, D))})
(FRAME,) = COMPRESSORS.parse("topk(1)").compress(X).encode()


def test_of_a_compressed_update_the_frame_travels_and_not_what_was_sent():
    site, momentum = Site("a", 1, CODED), np.ones((1, D))
    site.order(7, 0)
    spoke = site.spokes["a"]
    job = spoke.take()
    spoke.answer(job.answered(1.0, FRAME, {"momentum": momentum}), site.now_s)
    (frames,) = spoke.outbox
    head = wire.Reader("r", CODED).read(frames).head
    assert [one.data for one in head.arrays] == [FRAME, momentum.tobytes()]
    site.settle()
    (answer,) = site.heard(Job)
    np.testing.assert_array_equal(answer.payload, [0, 0, 0, 3])
    assert (answer.nbytes, list(answer.kept)) == (len(FRAME), ["momentum"])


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
def test_wrong_frames_cost_the_connection(name, arrays):
    site, momentum = Site(kinds=CODED), {"kept.momentum": np.ones((1, D))}
    site.order(7, slot(site, "a"))
    for count in range(1, MAX_OFFENCES + 1):
        assert "a" in site.hub.members
        forged(site, "a", "result", say.ResultMessage(1, 1.0, 0.1), arrays | momentum)
        assert site.hub.counts[name] == count
    assert "a" not in site.hub.members
    assert site.hub.cuts[-1][0] == b"a"
    assert site.heard(Job) == []
    assert "b" in site.hub.members


def test_nobody_else_is_asked_about_what_follows_from_what_a_worker_keeps():
    site = Site(kinds=say.kinds(X, {SENT: np.zeros((1, D))}))
    site.order(7, slot(site, "a"))
    site.answer("a", FRAME, loss=np.nan)
    (answer,) = site.heard(Job)
    assert np.isnan(answer.loss)
    assert not site.spokes["b"].jobs


def test_another_nodes_job():
    site = Site()
    site.order(7, slot(site, "b"))
    forged(site, "a", "result", say.ResultMessage(1, 1.0, 0.1), RESULT)
    assert site.hub.counts["wrong_node"] == 1
    assert "a" in site.hub.membership.quarantined
    site.answer("b")
    assert [answer.serial for answer in site.heard(Job)] == [7]


def test_what_a_worker_may_not_say():
    site = Site()
    for kind, body in (("cancel", say.Cancel(1)), ("over", say.Over("", True))):
        forged(site, "a", kind, body, sequence=site.hub.members["a"].link.acknowledged + 1)
    assert site.hub.counts["bad_header"] == 2
    assert site.spokes["b"].state == "working"


def test_a_replayed_message_changes_nothing():
    site = Site("a", 1)
    site.order(7, 0)
    spoke = site.spokes["a"]
    job = spoke.take()
    spoke.answer(job.answered(1.0, 2 * X), site.now_s)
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
    other = say.kinds(np.zeros(D + 1), {})
    with pytest.raises(ConfigError, match=r"work\.x <f8\[5\].* here, work\.x <f8\[4\].* there"):
        spoke.ready(other, site.now_s)
    for frames in spoke.outbox:
        site.receive("a", frames)
    assert "a" not in site.hub.members


# -- Servers that are replaced -------------------------------------------------------------------


def test_words_of_a_server_that_was_replaced_are_not_heard():
    old, new = Site("a", 1), Site("", 1, incarnation=2)
    spoke = new.spokes["a"] = old.spokes["a"]
    new.now_s = old.now_s
    new.order(3, 0)
    spoke.outbox.append(spoke._unordered("pulse", say.WorkerHeartbeat(), 0))
    new.settle()
    assert (spoke.server, spoke.state) == (2, "working")
    old.hub.submit(Job(9, 0, 0, X), old.now_s)
    for _, frames in old.hub.outbox:
        spoke.receive([bytes(frame) for frame in frames], old.now_s)
    assert not spoke.jobs
    assert (spoke.server, spoke.state) == (2, "working")  # nor is it led astray by them


def test_a_process_whose_place_was_taken_ends():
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


def test_a_server_that_talks_nonsense_is_left():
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
def test_a_worker_goes_on_with_another_run_at_the_same_address(before):
    site = Site("a", 1, incarnation=before)
    spoke = site.spokes["a"]
    site.order(1, 0)
    assert (spoke.state, spoke.incarnation, spoke.server) == ("working", 1, before)
    site.hub = ServerProtocol("another", "text", KINDS, 1, 1, Liveness(1.0), "1")
    spoke.receive(site.hub._packed(AGAIN, 0, 0), site.now_s)
    site.now_s += 10
    site.settle()
    assert (spoke.state, spoke.run, spoke.incarnation) == ("working", "another", 1)
    assert spoke.take() is None  # what it was to do is forgotten
    site.order(7, 0)
    site.answer("a")
    assert [answer.serial for answer in site.heard(Job)] == [7]


def test_an_idle_worker_is_found_where_it_connected_anew():
    site = Site("a", 1)
    site.order(1, 0)
    site.answer("a")  # and now it waits
    site.spokes["elsewhere"] = site.spokes.pop("a")  # its connection broke, and is made again

    def receive(name, frames):
        site.hub.receive(name.encode(), "a", [bytes(frame) for frame in frames], site.now_s)

    site.receive = receive
    site.order(2, 0)
    for _ in range(5):
        site.settle()
    assert [job.serial for job in site.spokes["elsewhere"].jobs] == [2]


def test_a_model_comes_over_several_streams_of_which_one_breaks(monkeypatch):
    monkeypatch.setattr(wire, "PIECE_BYTES", 8)
    x = np.arange(2.0 * WINDOW)
    site, alive, far_s = Site("", 1, kinds=say.kinds(x, {})), deque("012"), 1e6
    spoke = WorkerProtocol("a", 1, "1", "a:1", 0.0, far_s, streams=3)
    site.hub._resend_s = far_s  # nothing is sent again but what was lost with a stream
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


def test_who_was_welcomed_meanwhile_does_not_ask_again():
    """What a server says of a message to the one before it may come after its welcome."""
    spoke = Site("a", 1, incarnation=2).spokes["a"]
    for server, state in ((1, "working"), (2, "calling")):
        (parcel,) = wire.split_message("again", say.RejoinRequest(server))
        frames = wire.pack(parcel, run="r", node="server", incarnation=2, to=spoke.incarnation)
        spoke.receive([bytes(frame) for frame in frames], 0.0)
        assert spoke.state == state


def test_what_is_no_offence_does_not_count_as_one():
    spoke = Site("a", 1).spokes["a"]
    spoke.counts.update(rejoins=5, in_vain=5, unsent=50)
    spoke.receive([b"x"], 0.0)
    assert spoke.error is None


def test_in_a_run_without_loops_nobody_says_what_a_model_is():
    site = Site("", 2)
    site.spokes = {n: WorkerProtocol(n, i, "1", n, 0.0) for i, n in enumerate("ab", 1)}
    liar = site.spokes["a"]
    ready = liar.ready
    liar.ready = lambda kinds, now_s: ready(kinds, now_s, '[["w",[7]]]')
    site.settle()
    assert site.spokes["b"].state == "working"
    assert "here is none" in str(liar.error)


def test_the_shapes_of_a_loop_make_its_model():
    for text in ("", '[["w",[7]]]', '[["w",[2]],["w",[2]]]', '[["w",[4]],'):
        site = Site("", 1)
        site.hub.dim = D
        spoke = site.spokes["a"] = WorkerProtocol("a", 1, "1", "a", 0.0)
        ready = spoke.ready
        spoke.ready = lambda kinds, now_s, ready=ready, text=text: ready(kinds, now_s, text)
        site.settle()
        assert (site.hub.shapes, site.heard(ProcessReady)) == ("", [])


@pytest.mark.parametrize("spent_s", [float("nan"), float("inf"), -1.0])
def test_time_that_nobody_can_have_spent(spent_s):
    site = Site("a", 1)
    site.order(1, 0)
    job = site.spokes["a"].take()
    site.spokes["a"].answer(job.answered(1.0, X, spent_s=spent_s), site.now_s)
    site.settle()
    assert not site.heard(Job)


def test_a_status_is_json_and_says_nothing_to_a_terminal():
    site = Site(["a[/x]\x1b[2J"], 1)
    text = json.dumps(site.hub.status(site.now_s))
    (row,) = json.loads(text, parse_constant=pytest.fail)["workers"]
    assert row["loss"] is None
    table = shown(json.loads(text))
    console = Console(width=200)
    with console.capture() as said:
        console.print(table)
    assert "a[/x]?[2J" in said.get()


def test_who_was_shut_out_is_told_nothing():
    site = Site("a", 1)
    site.hub._shut_out(site.hub.members["a"], "it misbehaves")
    site.hub.outbox.clear()
    forged(site, "a", "ask", say.StatusRequest(), run="", sequence=0)
    assert site.hub.counts["wrong_node"] == 1
    assert (b"a", "wrong_node") in site.hub.cuts


def test_whose_key_is_listed_under_another_name_is_told_and_may_come_back_under_it():
    site = Site("b", 2)
    spoke = WorkerProtocol("a", 7, "1", "there", site.now_s)
    spoke.tick(site.now_s)
    ((hello,), site.hub.cuts) = spoke.outbox, []
    site.hub.receive(b"there", "ann", [bytes(frame) for frame in hello], site.now_s)
    assert (site.hub.counts["wrong_node"], site.hub.cuts) == (1, [])  # it is to read the answer
    for address, frames in site.hub.outbox:
        if address == b"there":
            spoke.receive([bytes(frame) for frame in frames], site.now_s)
    assert isinstance(spoke.error, Refused)
    assert "its key is listed as ann, but it is named a" in str(spoke.error)
    assert site.hub.membership.quarantined == {}
    assert list(site.hub.members) == ["b"]


def test_who_is_not_listed_any_more_is_nobody_until_it_is_again():
    site = Site("ab", 2)
    site.hub.revoke("a")
    assert list(site.hub.members) == ["b"]
    (parcel,) = wire.split_message("hello", say.Hello(7, "1", "there"))
    hello = [bytes(frame) for frame in wire.pack(parcel, run="", node="a", incarnation=0)]
    site.hub.cuts.clear()
    site.hub.receive(b"anew", "", hello, site.now_s)  # its key is not in the list
    assert list(site.hub.members) == ["b"]
    assert site.hub.cuts == [(b"anew", "wrong_node")]
    site.hub.receive(b"anew", "a", hello, site.now_s)  # it is again
    assert sorted(site.hub.members) == ["a", "b"]


def test_how_much_a_message_speaks_against_its_connection():
    """What an honest node may have on its way is borne longer than what only others say."""
    site = Site("a", 1)
    (parcel,) = wire.split_message("pulse", say.WorkerHeartbeat())
    late = wire.pack(parcel, run="r", node="a", incarnation=1, to=site.hub.incarnation + 1)
    other = wire.pack(parcel, run="another", node="a", incarnation=1)
    (parcel,) = wire.split_message("ask", say.StatusRequest())
    ask = wire.pack(parcel, run="", node="z", incarnation=0)
    blames = [
        site.hub.receive(b"z", None, [bytes(frame) for frame in frames], site.now_s)
        for frames in (late, other, [b"no header"], ask)
    ]
    assert blames == [1, 1, GRAVE, 0]


def test_who_asks_all_the_time_is_not_looked_up_all_the_time(monkeypatch):
    site, looked = Site("a", 1), []
    status = site.hub.status
    monkeypatch.setattr(site.hub, "status", lambda now_s: looked.append(now_s) or status(now_s))
    (parcel,) = wire.split_message("ask", say.StatusRequest())
    ask = [bytes(frame) for frame in wire.pack(parcel, run="", node="z", incarnation=0)]
    for _ in range(100):
        site.hub.receive(b"z", None, ask, site.now_s)
    assert len(looked) == 1
    assert len(site.hub.outbox) == 100
    site.hub.receive(b"z", None, ask, site.now_s + site.hub.liveness.tick_s)
    assert len(looked) == 2
