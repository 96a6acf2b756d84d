"""A resumed run does what its script says. The reference is that script as a plain loop."""

import json
import random
import shutil
from pathlib import Path

import pytest
import scheduled_scripts as scripts
from forked_launches import launch_functions

from offbeat.runtime.cli.status import _build_machine_table

pytestmark = pytest.mark.wide

METHODS = "allreduce", "async-allreduce", "async-diloco", "dsgd"
PLACES = "before the batch", "in the batch", "after the update", "in validation", "at the end"
CHANGES = {"lr": 0.003, "decay": 0.2, "beta": 0.8, "gamma": 0.6, "length": 21, "variant": True}


@pytest.fixture
def launch(tmp_path, monkeypatch):
    def launch(*options, script=scripts.train, **settings):
        for path in tmp_path.glob("?.jsonl"):
            path.unlink()
        return launch_functions(
            tmp_path, f"{script.__module__}.{script.__name__}", *options, **settings
        )

    monkeypatch.chdir(tmp_path)
    return launch


def read_rows(name):
    return list(map(json.loads, Path(f"{name}.jsonl").read_text().splitlines()))


def read_log(name):
    return Path(f"{name}.log").read_text()


def check_like_plain_loop(options, names="a", has_same_weights=False):
    """Return the first step that the last launch has reported."""
    scripts.train("plain", **options | {"method": None, "event": None})
    *expected, expected_end = read_rows("plain")
    for name in names:
        *rows, end = read_rows(name)
        assert rows[-1]["step"] == len(expected) - 1
        for row in rows:
            assert row["settings"] == pytest.approx(expected[row["step"]]["settings"], 1e-9), row
        assert (end["counts"], end["decay"]) == (expected_end["counts"], expected_end["decay"])
        if has_same_weights:
            assert end["weights"] == pytest.approx(expected_end["weights"], abs=1e-6)
    return rows[0]["step"]


def draw_script(draw, seed):
    schedule = scripts.SCHEDULES[seed % len(scripts.SCHEDULES)]
    method = draw.choice(METHODS)
    may_step_in_batch = method == "allreduce" and not (
        "plateau" in schedule or schedule == "unregistered"
    )
    pace = draw.choice(["step", "epoch", *["batch"] * may_step_in_batch])
    return {
        "method": method,
        "schedule": schedule,
        "pace": pace,
        "kind": draw.choice(scripts.OPTIMIZERS),
    }


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=[pytest.mark.soak] if seed >= 2 * len(scripts.SCHEDULES) else [])
        for seed in range(4 * len(scripts.SCHEDULES))
    ],
)
def test_a_resumed_run_has_the_rates_of_a_plain_loop(launch, seed):
    draw = random.Random(seed)
    options = draw_script(draw, seed)
    step, action = draw.randrange(5, 13), draw.choice(["raise", "raise", "SIGTERM", None])
    event = action and [step, draw.choice(PLACES), action]
    changes = dict(draw.sample(sorted(CHANGES.items()), draw.randrange(4)))
    changes |= {} if event else {"length": 21}
    names = "ab" if options["method"] == "dsgd" else "a"
    print(options, event, changes)
    codes = launch(*[options | {"event": event}] * len(names), min_replicas=1)
    assert set(codes) == {{"raise": 1, "SIGTERM": 130, None: 0}[action]}
    assert set(launch(*[options | changes] * len(names))) == {0}
    is_exact = options["method"] == "allreduce" and not changes
    assert check_like_plain_loop(options | changes, names, is_exact) >= step - 1
    assert bool(changes) or "changes" not in read_log("a")


@pytest.mark.parametrize("pace", ["step", "epoch", "batch"])
@pytest.mark.parametrize("place", [*PLACES, "after a scheduler"])
def test_a_restart_after_an_error_ends_with_the_weights_of_a_plain_loop(launch, place, pace):
    options = {"method": "allreduce", "schedule": "two", "pace": pace, "event": [2, place, "raise"]}
    assert launch(options, max_restarts=1) == [0]
    assert "is started again" in read_log("a")
    check_like_plain_loop(options, has_same_weights=True)


def test_an_error_after_the_last_step_does_not_overrun_the_schedule(launch):
    options = {"method": "allreduce", "schedule": "one cycle", "pace": "batch"}
    assert launch(options | {"event": [14, "in validation", "raise"]}, max_restarts=1) == [0]
    check_like_plain_loop(options, has_same_weights=True)


@pytest.mark.parametrize("method", [*METHODS, "shuffled", "delayed-nesterov-auto"])
def test_machines_with_a_new_script_return_with_and_without_their_disks(launch, method):
    options = {"method": method, "schedule": "sequential", "batch_s": 0.02}
    assert launch(options, options) == [0, 0]
    shutil.rmtree("b")
    options |= {"length": 40, "lr": 0.003}
    failing = options | {"event": [20, "in validation", "raise"]}
    assert launch(failing, options, max_restarts=1) == [0, 0]
    assert check_like_plain_loop(options, "ab") == 15
    (line,) = [one for one in read_log("a").splitlines() if "changes" in one]
    assert "initial_lr of group 0 from 0.02 to 0.003" in line
    assert "schedulers[1].T_max of scheduler0 from 15 to 40" in line


@pytest.mark.parametrize(("first", "second"), [("cosine", "closure"), ("one cycle", "chained")])
def test_another_kind_of_scheduler_takes_over(launch, first, second):
    assert launch({"method": "allreduce", "schedule": first}) == [0]
    assert launch(options := {"method": "allreduce", "schedule": second, "length": 21}) == [0]
    assert check_like_plain_loop(options) == 15


@pytest.mark.parametrize("schedule", ["restarts", "decay and plateau", "decay by hand", "custom"])
def test_an_older_checkpoint_of_the_script_is_no_change(launch, schedule):
    options = {"method": "allreduce", "schedule": schedule, "checkpoint_step": 3}
    assert launch(options | {"event": [8, "in validation", "raise"]}, max_restarts=1) == [0]
    check_like_plain_loop(options, has_same_weights=True)
    assert "script changes" not in read_log("a")


def test_machines_whose_scripts_disagree_are_told_the_setting(launch):
    options = {"method": "allreduce", "schedule": "cosine"}
    assert launch(options, options | {"length": 21}) == [2, 2]
    assert "here T_max of scheduler0 = 21; there T_max" in read_log("b")


@pytest.mark.parametrize("change", [{"length": 9}, {"kind": "sgd"}, {"schedule": "none"}])
def test_what_cannot_continue_overwrites_nothing_and_begins_under_another_name(launch, change):
    def read_files():
        paths = (one for one in Path("a").rglob("*.*") if one.name != "script.json")
        return {path: path.read_bytes() for path in paths}

    options = {"method": "allreduce", "schedule": "one cycle"}
    assert launch(options) == [0]
    files = read_files()
    assert launch(options | change) == [2]
    assert "pass another --run" in read_log("a")
    assert read_files() == files
    assert launch(options | change, run="second") == [0]
    assert check_like_plain_loop(options | change) == 0


@pytest.mark.parametrize("method", [*METHODS, "shuffled", "delayed-nesterov-auto"])
def test_a_run_that_has_stopped_early_is_finished(launch, method):
    options = {"method": method, "length": 30, "batch_s": 0.02}
    assert launch(options | {"event": [4, "at the end", "stop"]}, options) == [0, 0]
    end = read_rows("a")[-1]
    assert end["counts"][0] < 30
    assert launch(options, options) == [0, 0]
    assert read_rows("a")[-1] == read_rows("b")[-1] == end
    assert "add --continue to offbeat launch" in read_log("b")
    for name in "ab":
        Path(name, "state/stopped.json").unlink()
    assert launch(options, options) == [0, 0]
    check_like_plain_loop(options, "ab")


@pytest.mark.parametrize(
    ("action", "change"), [("pause", {}), ("SIGUSR1", {}), ("stop", {"lr": 0.001})]
)
def test_a_stopped_run_trains_on_after_a_pause_or_a_change(launch, action, change):
    options = {"method": "allreduce"}
    assert launch(options | {"event": [4, "at the end", action]}) == [0]
    assert launch(options | change) == [0]
    assert check_like_plain_loop(options | change, has_same_weights=not change) > 4


@pytest.mark.parametrize("place", ["after the update", "at the end"])
def test_a_script_that_fails_after_every_step_uses_up_its_restarts(launch, place):
    assert launch({"method": "allreduce", "event": [None, place, "raise"]}, max_restarts=2) == [1]
    assert read_log("a").count("is started again") == 2


@pytest.mark.parametrize(("step", "text"), [(0, "--storage"), (12, "That of step 1 stays")])
def test_a_run_that_cannot_save_fails(launch, step, text):
    options = {"method": "allreduce", "batch_s": 0.1, "event": [step, "at the end", "fill"]}
    assert launch(options, max_restarts=2, save_every_s=10**6) == [6]
    assert text in read_log("a").partition("the run is not saved")[2]


def test_registered_tensors_return_on_their_gpu(launch):
    for length in 3, 6:
        assert launch({"length": length}, script=scripts.train_on_simulated_gpu) == [0]
    assert read_rows("a") == [{"counts": [[6, 6], [6, 6]]}]


def test_status_and_metrics_show_the_last_saves_of_machines_with_one_out(launch, tmp_path):
    settings = {"metrics": "0", "save_every_s": 10**6, "folder": str(tmp_path / "shared")}
    assert launch({}, {}, script=scripts.show_saves, **settings) == [0, 0]
    row = read_rows("a")[0]
    assert 'offbeat_machine_saved_step{machine="b"} 1.0' in row["metrics"]
    assert [one["saved_step"] for one in row["status"]["machines"]] == [1, 1]
    assert all(
        cell.endswith("s ago")
        for cell in map(str, _build_machine_table(row["status"]).columns[-1].cells)
    )
    assert len(list(tmp_path.glob("shared/**/state.bin"))) == 2


def test_a_methods_rate_and_compressor_can_change(launch):
    assert launch({"method": "async-diloco(lr=0.7)"}) == [0]
    weights = read_rows("a")[-1]["weights"]
    assert launch({"method": "async-diloco(lr=1e-9, compressor=int8)", "length": 21}) == [0]
    assert read_rows("a")[-1]["weights"] == pytest.approx(weights, abs=1e-6)
    assert "lr of the method from 0.7 to 1e-09" in read_log("a")


@pytest.mark.parametrize("change", [{}, {"length": 21, "lr": 0.003}])
def test_the_stored_state_of_format_2_continues(launch, change):
    """It is of these options, after an error "after a scheduler" in step 8."""
    shutil.copytree(Path(__file__).parents[2] / "compat/launch_states/format-2", "a/state")
    options = {"method": "allreduce", "schedule": "two"} | change
    assert launch(options) == [0]
    assert check_like_plain_loop(options, has_same_weights=not change) == 8


def test_an_unregistered_scheduler_decays_an_added_group_once(launch):
    for length in 8, 12:
        assert set(launch({"length": length}, script=scripts.train_with_added_group)) == {0}
    assert read_rows("a")[0]["rates"] == pytest.approx([0.1 * 0.9**12, 0.1 * 0.9**10])


def test_an_error_in_a_batch_keeps_the_loaders_place_although_it_is_rarely_noted(launch):
    options, script = {"method": "allreduce"}, scripts.train_with_rare_loader_notes
    assert set(launch(options | {"event": [12, "in the batch", "raise"]}, script=script)) == {1}
    assert set(launch(options, script=script)) == {0}
    assert check_like_plain_loop(options, has_same_weights=True) == 12
