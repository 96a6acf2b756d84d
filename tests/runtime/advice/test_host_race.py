"""The race of ``advise --hosts``, with made-up machines on a virtual clock."""

from itertools import accumulate
from pathlib import Path

import pytest

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.deploy.remote.request import HostsRequest
from offbeat.runtime.advice import host_race
from offbeat.runtime.advice.host_race import HostRace
from offbeat.runtime.calibration.step_times import summarize_steps
from offbeat.runtime.cli.advise_hosts import _print_advice
from offbeat.runtime.distributed.peers.fleet.timed import ScriptEnded, StepEnded

INT4, TWO_BITS = "allreduce(compressor=int4)", "allreduce(compressor=rotated2)"
RUN_S = 20.0


def list_ends(times_s, batches=1):
    ends_s = accumulate(times_s)
    return [StepEnded(step, step * batches, end_s) for step, end_s in enumerate(ends_s, 1)]


@pytest.fixture
def run_race(monkeypatch):
    def run_race(steps_s, minutes=5.0, kind=ScriptKind.UNCHANGED, batches=1, balance_gain=1.0):
        asked = []
        monkeypatch.setattr(host_race, "monotonic", lambda: RUN_S * len(asked))

        def time_run(options, deadline_s):
            asked.append(options)
            if (step_s := steps_s.get(options["algorithm"], 4.0)) is None:
                raise ComputeError("it has failed on a:\nValueError: a mistake\nexit code 1")
            if options.get("balance", "none") != "none":
                step_s /= balance_gain
            return {"a": list_ends([step_s] * 40, batches)}

        race = HostRace(kind, minutes)
        race.run(time_run, print)
        return race, asked

    return run_race


def print_advice(race, capsys):
    capsys.readouterr()
    request = HostsRequest(
        hosts="a,b",
        script=Path("train.py"),
        module="",
        arguments=["--seed", "{seed}"],
        out=Path("unused"),
        processes=1,
        grace_s=None,
        forwarded={},
        kind=race.kind,
        include=[".root"],
    )
    _print_advice(race, request, steps=500)
    return capsys.readouterr().out


def test_a_step_has_neither_the_warm_up_nor_an_evaluation():
    entries = {"a": list_ends([9] * 5 + [1, 1, 30, 1, 1]), "b": list_ends([0.9] * 10, batches=3)}
    assert summarize_steps(entries, 4, is_lock_step=True) == (1.0, 4, 2.0, True)
    assert summarize_steps(entries, 4, is_lock_step=False) == (6.8, 5, 2.0, False)


@pytest.mark.parametrize(
    ("entries", "text"),
    [([], "0 of the 4"), (list_ends([1] * 6), "3 of the 4"), ([ScriptEnded("it saves")], "saves")],
)
def test_too_few_steps_give_no_time(entries, text):
    with pytest.raises(ConfigError, match=text):
        summarize_steps({"a": entries}, 4, is_lock_step=True)


def test_a_faster_method_with_an_unknown_loss_is_only_listed(run_race, capsys):
    race, _ = run_race({INT4: 1.0, TWO_BITS: 0.5, "motef-pairs": 0.25})
    output = print_advice(race, capsys)
    assert f"{INT4} takes DDP's steps 4.00 times as fast: 500 steps in 500 s" in output
    command = f"launch --hosts a,b '--algorithm={INT4}' --include=.root --ddp train.py -- --seed 0"
    assert command in output
    rows = {words[0]: words[1:4] for words in map(str.split, output.splitlines()) if words}
    assert rows["motef-pairs"] == ["untested", "0.25", "16.00"]
    assert rows[TWO_BITS] == ["untested", "0.5", "8.00"]


def test_a_small_gain_keeps_ddp(run_race, capsys):
    race, _ = run_race({INT4: 3.8})
    assert "keep DDP" in print_advice(race, capsys)


@pytest.mark.parametrize(
    ("kind", "batches", "balance"),
    [
        (ScriptKind.UNCHANGED, 1, "batch-size"),
        (ScriptKind.PORTED, 4, "micro-batches"),
        (ScriptKind.PORTED, 1, "none"),
    ],
)
def test_balance_is_advised_where_it_can_divide_a_step(run_race, kind, batches, balance):
    race, _ = run_race({INT4: 1.0}, kind=kind, batches=batches, balance_gain=2.0)
    assert race.list_options(race.choose()) == {"algorithm": INT4, "balance": balance}


def test_a_race_that_runs_out_of_time_does_not_say_to_keep_ddp(run_race, capsys):
    race, asked = run_race({}, minutes=0.75)
    assert [options["algorithm"] for options in asked] == ["ddp", INT4]
    output = print_advice(race, capsys)
    assert "too soon for advice" in output
    assert "keep DDP" not in output


def test_only_a_failure_of_ddp_ends_the_race(run_race):
    race, _ = run_race({INT4: None})
    assert list(race.problems.values()) == ["ValueError: a mistake"]
    with pytest.raises(ComputeError, match="with ddp, it has failed"):
        run_race({"ddp": None})
