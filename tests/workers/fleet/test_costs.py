"""``fleet.costs``: the virtual clock charges for a method's own time. Times are worked by hand."""

import numpy as np
import pytest

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.studies.plan import plan
from offbeat.topologies.all_reduce import TRANSFER_BYTES

TASK = "quadratic(1000)"
MODEL_BYTES = 8000
LINKS = {"links": "direct(latency_s=0.0)"}
EVERYTHING = {"step_s": 0.1, "encode_s": 0.05, "decode_s": 0.02, "message_s": 0.01, "byte_s": 1e-6}


def measure_step_s(algorithm, costs, topology=None, workers=4, fleet=(), **options):
    """Return the seconds per step once a run has settled."""
    fleet = {"workers": workers, "costs": costs, **dict(fleet)}
    timing = {"stop": {"steps": 80}, "evaluate": {"steps": 40}}
    times_s = offbeat.run(TASK, algorithm, fleet, topology, **timing | options).column("time_s")
    return (times_s[2] - times_s[1]) / 40


def test_a_gossip_node_pays_for_its_step_and_its_messages():
    assert measure_step_s("dsgd", {"step_s": 0.25}, "ring") == pytest.approx(1.25)
    assert measure_step_s("dsgd", {"message_s": 0.1}, "ring") == pytest.approx(1.4)
    assert measure_step_s("dsgd", {"byte_s": 1e-5}, "ring") == pytest.approx(1.32, abs=0.002)


def test_only_a_method_that_compresses_pays_for_encoding_and_decoding():
    costs = {"encode_s": 0.5, "decode_s": 0.1}
    assert measure_step_s("dsgd", costs, "ring") == pytest.approx(1)
    assert measure_step_s("choco(compressor='topk(0.1)')", costs, "ring") == pytest.approx(1.7)
    assert measure_step_s("pure", costs, workers=1) == pytest.approx(1)
    work = "compressed(topk(0.1))"
    assert measure_step_s("pure", costs, workers=1, work=work) == pytest.approx(1.6)


def test_messages_are_handled_while_a_slow_link_carries_them():
    slow = {"latency_s": 0.5}
    assert measure_step_s("dsgd", {"message_s": 0.1}, "ring", fleet=slow) == pytest.approx(1.5)


@pytest.mark.parametrize(("share", "step_s"), [(0.0, 1.75), (0.5, 1.25), (1.0, 1.0)])
def test_an_all_reduce_may_overlap_the_backward_pass(share, step_s):
    link = {"bandwidth": 2 * MODEL_BYTES}  # a ring of four sends 1.5 models, in 0.75 s
    found_s = measure_step_s("allreduce", {"backward_share": share}, fleet=link)
    assert found_s == pytest.approx(step_s)


def test_an_all_reduce_pays_for_the_bytes_that_each_node_sends_and_receives():
    step_s = 1 + 2 * 1.5 * MODEL_BYTES * 1e-5 + 0.1
    assert measure_step_s("allreduce", {"byte_s": 1e-5, "step_s": 0.1}) == pytest.approx(step_s)


@pytest.mark.parametrize("segments", [1, 2])
def test_a_link_hides_the_handling_of_all_but_one_segment_of_an_all_reduce(segments):
    nbytes = 2 * segments * TRANSFER_BYTES  # each of two nodes sends and receives that much
    fleet = {"workers": 2, "bandwidth": nbytes, "costs": {"byte_s": 0.25 / nbytes}}
    result = offbeat.run(f"quadratic({nbytes // 8})", "allreduce", fleet, stop={"steps": 1})
    assert result.final["time_s"] == pytest.approx(1 + 1 + 0.5 / segments)


@pytest.mark.parametrize("fleet", [{}, LINKS])
def test_a_server_handles_one_result_at_a_time(fleet):
    assert measure_step_s("pure", {"step_s": 0.5}, workers=8, fleet=fleet) == pytest.approx(0.5)
    one_worker_s = measure_step_s("pure", {"message_s": 0.1}, workers=1, fleet=fleet)
    assert one_worker_s == pytest.approx(1.4)  # both ends of both messages


def test_a_server_takes_no_result_while_it_evaluates():
    step_s = measure_step_s("pure", {"evaluation_s": 21.0}, workers=1)
    assert step_s == pytest.approx(1 + 20 / 40)  # the worker's next second passes meanwhile


def test_an_asynchronous_node_pays_before_its_next_job():
    step_s = measure_step_s("dsgd", {"step_s": 0.5}, "ring", mode="asynchronous")
    assert step_s == pytest.approx(1.5)
    assert measure_step_s("dsgd", {"message_s": 0.1}, "ring", mode="asynchronous") > 1.2


def test_a_method_can_have_costs_of_its_own():
    costs = {"step_s": 0.25, "methods": {"dsgt": {"step_s": 1.0}}}
    assert measure_step_s("dsgd", costs, "ring") == pytest.approx(1.25)
    assert measure_step_s("dsgt", costs, "ring") == pytest.approx(2)


@pytest.mark.each(9)
@pytest.mark.parametrize("links", [{}, {"bandwidth": 1e5}, LINKS])
@pytest.mark.parametrize(
    "method",
    [
        {"algorithm": "shuffled", "work": "compressed(topk(0.1))"},
        {"algorithm": "motef(compressor='topk(0.1)')", "topology": "ring"},
        {"algorithm": "dsgt", "topology": "ring", "mode": "asynchronous"},
        {"algorithm": "allreduce", "balance": "batch"},
    ],
)
def test_resume_and_replay_are_exact(method, links, tmp_path):
    costs = EVERYTHING | {"evaluation_s": 2.0, "backward_share": 0.5}
    fleet = {"workers": 6, "speeds": "lognormal(0.5)", "costs": costs, **links}
    options = method | {"fleet": fleet, "evaluate": {"steps": 10}}
    whole = offbeat.run(TASK, stop={"steps": 40}, **options)
    offbeat.run(TASK, stop={"steps": 17}, folder=tmp_path / "run", **options)
    resumed = offbeat.resume(tmp_path / "run", overrides=["stop.steps=40"])
    np.testing.assert_array_equal(resumed.trace, whole.trace)
    np.testing.assert_array_equal(offbeat.replay(tmp_path / "run").x, whole.x)


@pytest.mark.wide
def test_a_plan_charges_for_the_bytes_of_the_real_model(tmp_path):
    def predict(name, **options):
        fleet = offbeat.Fleet(workers=1, **options)
        return plan(fleet, 10**6, tmp_path / name, ["async-local-sgd"], [1], ["identity"], jobs=1)

    (free,), (charged,) = predict("free"), predict("charged", costs={"byte_s": 1e-7})
    assert charged.seconds > 2 * free.seconds  # 0.4 s for each of three copies of the model


def test_a_large_compressed_model_without_costs_gets_a_note():
    def list_notes(task, **fleet):
        options = {"work": "compressed(topk(0.01))", "stop": {"steps": 1}, "evaluate": {}}
        return offbeat.run(task, "pure", {"workers": 1, **fleet}, **options).notes

    (note,) = list_notes("quadratic(1500000)")
    assert "compressing, decoding and mixing 1.5 million parameters" in note
    assert list_notes("quadratic(1500000)", costs={"encode_s": 0.01}) == list_notes(TASK) == []


@pytest.mark.parametrize(
    ("costs", "message"),
    [
        ({"step_s": -1.0}, "step_s"),
        ({"steps_s": 1.0}, "step_s"),
        ({"methods": {"motef": {"encode": 1.0}}}, "costs.methods.motef"),
    ],
)
def test_mistakes_are_refused(costs, message):
    with pytest.raises(ConfigError, match=message):
        offbeat.Fleet(costs=costs)


@pytest.mark.parametrize("algorithm", ["allreduce", "async-allreduce", "pure"])
def test_staging_lengthens_each_exchange(algorithm):
    steps = 4 if algorithm == "pure" else 1  # a server takes one for each result
    assert steps * measure_step_s(algorithm, {"staging_s": 0.3}) == pytest.approx(1.3)


def test_the_pieces_of_an_all_reduce_are_pipelined_and_the_last_waits_for_the_gradient():
    link = {"bandwidth": 1.5 * MODEL_BYTES / 0.4}  # a ring of four takes 0.4 s
    overlap = {"backward_share": 0.5}
    assert measure_step_s("allreduce", overlap, fleet=link) == pytest.approx(1)
    assert measure_step_s("allreduce", overlap | {"pieces": 4}, fleet=link) == pytest.approx(1.1)
    handling = {"byte_s": 0.2 / (3 * MODEL_BYTES), "pieces": 4}
    assert measure_step_s("allreduce", handling, fleet=link) == pytest.approx(1.4 + 0.2 / 4)


def test_a_run_charges_nothing_for_rates():
    assert measure_step_s("async-allreduce", None, fleet={"rates": {"gloo": "1kB/s"}}) == 1
