"""``advise --script`` and ``--ddp`` for runs whose times and results are known."""

import csv
import json
import math
import shlex
from collections import Counter
from pathlib import Path

import pytest
from browser import browse, needs_chromium
from typer.testing import CliRunner

from offbeat.runtime.advice.cluster import has_unequal_workers
from offbeat.runtime.advice.script_study import complete_fleet_text, make_request
from offbeat.runtime.cli.commands import app
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.report.race_verdict import write_script_lines
from offbeat.runtime.report.report import collect_data
from offbeat.runtime.studies import script_cell
from offbeat.runtime.studies.lines import encode_line, start_line
from offbeat.runtime.studies.script_metrics import find_directions
from offbeat.runtime.studies.table import Target

FLEET = "2 1s bandwidth=1Mbit/s"
FOLDER = Path("runs/train-advice")
SLOW = 200, 1.0  # the seconds and the result of a method that a test does not describe
SEEDED = "--", "--seed", "{seed}"


class Cluster:
    """Stands in for the launches of a script, and runs the command.

    Attributes:
        methods: For a method's name or hook, its seconds and its values; or a function of the
            script's options that returns them. A text in their place is an error.
        exact_methods: The same for a whole spec string.
        with_equal_speeds: The same, if it differs on a fleet without stragglers.
        unchanged: The fields that the summary of an unchanged script adds.
        has_long_runs: Whether it pays to drop a run.
        runs: The method and the script's options of each launch.
    """

    def __init__(self):
        self.methods, self.runs, self.recorded = {}, [], {}
        self.with_equal_speeds, self.exact_methods = {}, {}
        self.metric, self.first_value, self.communicating_s = "val_loss", 9.0, 50
        self.has_long_runs = False
        self.evaluated_share, self.interrupt_at = 1, math.inf
        self.unchanged = {"resize_obstacle": "", "needs_ddp": "", "collectives": []}

    def run_cells(self, work, jobs, limit_s, find_time_to_beat):
        for job in work:
            if len(self.runs) >= self.interrupt_at:
                raise KeyboardInterrupt
            line, late_s = self.make_line(job), 1.02 * find_time_to_beat().time_s
            if self.has_long_runs and line["final"]["time_s"] > late_s:
                line = {key: line[key] for key in (*start_line(job.cell, job.table), "recorded")}
                line |= {"wall_s": 1, "error": "dropped", "dropped_s": late_s}
            yield encode_line(line)

    def make_line(self, job):
        words, launch = job.table["arguments"], job.table["launch"]
        options = {key[2:]: one for key, one in zip(words[::2], words[1::2], strict=True)}
        name = launch["algorithm"].partition("(")[0]
        hook = launch["algorithm"].partition("hook=")[2].strip(")").partition(",")[0]
        key = "rotated2" if "rotated2" in launch["algorithm"] else hook or name
        key = launch["algorithm"] if launch["algorithm"] in self.exact_methods else key
        self.runs.append((key, options))
        result = self.exact_methods.get(launch["algorithm"]) or self.methods.get(key, SLOW)
        if not has_unequal_workers(parse_fleet(job.table["fleet"])):
            result = self.with_equal_speeds.get(key, result)
        result = result(**options) if callable(result) else result
        line = start_line(job.cell, job.table) | {"wall_s": 1, "inputs": {}}
        if isinstance(result, str):
            return line | {"error": result}
        seconds, *earlier, value = result
        steps = round(120 * float(options.get("epochs", 1)))
        worker = {"batches": steps, "computing_s": 50, "communicating_s": self.communicating_s}
        summary = {"workers": [worker] * 2, "gradients": 2 * steps, "step": steps, "bytes": 1e6}
        if "metric" in job.table:
            summary |= self.unchanged
            line |= self.unchanged | {"is_own_model": name == "motef-pairs"}
        Path(job.folder).mkdir(parents=True, exist_ok=True)
        Path(job.folder, "summary.json").write_text(json.dumps(summary | {"has_own_data": False}))
        recorded = {
            "algorithm": {"name": name, **({"hook": hook} if hook else {})},
            "fleet": {"workers": 2, "spec": job.table["fleet"]},
            "training_loop": {"local_steps": int(launch.get("local_steps", 1))},
        }
        costs = {"step": [0, steps], "time_s": [0, seconds]}
        middle = [steps // 2] * len(earlier)
        evaluations = {
            "step": [0, *middle, round(steps * self.evaluated_share)],
            "time_s": [0, *[seconds / 2] * len(earlier), seconds],
            self.metric: [self.first_value, *earlier, value],
        }
        return line | {
            "recorded": recorded | self.recorded,
            "final": {"step": steps, "time_s": seconds, self.metric: value},
            "curve": costs,
            "evaluations": evaluations,
            "better": find_directions([self.metric]),
            **{"reason": "finished", "histogram": [1], "topology": None, "splits": {}},
        }

    def invoke(self, *words, code=0):
        result = CliRunner().invoke(app, list(words))
        output = result.output + str(result.exception or "")
        assert bool(result.exit_code) == bool(code), output
        return output

    def advise(self, *words, code=0, fleet=FLEET):
        return self.invoke("advise", "--script", "train.py", fleet, *words, code=code)

    def advise_unchanged(self, *words):
        fleet = "2 1s stragglers=1x4"
        return self.invoke("advise", fleet, "--ddp", "train.py", "--metric", "val loss", *words)

    def read_verdict(self):
        return collect_data([FOLDER])["answer"].splitlines()

    def read_table(self):
        table = collect_data([FOLDER])["methods"]
        headings = [heading for heading, _ in table["columns"]]
        return {row[0]: dict(zip(headings, row, strict=True)) for row in table["rows"]}

    def list_values(self, method, option):
        return [options[option] for name, options in self.runs if name == method]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    made = Cluster()
    monkeypatch.setattr(script_cell, "run_script_cells", made.run_cells)
    return made


def by_seed(seconds, *values):
    return lambda seed, **_: (seconds, values[int(seed)])


def test_the_soonest_method_that_ends_as_well_is_advised_in_the_terminal_and_the_report(cluster):
    cluster.methods = {"ddp": (100, 1.0), "asgrad": (10, 1.03), "async-diloco": (25, 1.01)}
    cluster.methods["allreduce"] = 50, 0.9
    cluster.recorded = {"max_grad_norm": 0.5, "dropped": ["fragments=2"]}
    output = cluster.advise()
    verdict = cluster.read_verdict()
    assert verdict[0] == (
        "Use async DiLoCo: it ends as well as ddp, 4.00 times sooner. Its val_loss is 1.01 after "
        "25 s, and ddp's 1 after 100 s: 1.0% worse."
    )
    assert verdict[2].endswith('"async-diloco(compressor=int4)", local_steps=4, max_grad_norm=0.5)')
    assert verdict[3] == "async DiLoCo runs without the script's fragments=2."
    assert verdict[4].endswith(
        "one model is all-reduce: 2.00 times sooner than ddp, and 10.0% better."
    )
    assert '"allreduce(compressor=int4)"' in verdict[5]
    assert list(cluster.read_table()["AsGrad"].values()) == [
        *("AsGrad", "ends worse", "10", "10.00", "1.03", "3.0% worse", "asgrad(compressor=int4)")
    ]
    assert cluster.read_table()["all-reduce"]["from ddp"] == "10.0% better"
    caveats = collect_data([FOLDER])["warnings"]
    assert "With longer runs, AsGrad might" in caveats[0]
    assert "At another learning rate, AsGrad might" in caveats[1]
    for text in verdict + caveats:
        assert text in output
    rows = csv.DictReader((FOLDER / "results.csv").read_text().splitlines())
    gains = {row["label.method"]: row["speedup"] for row in rows}
    assert (gains["async DiLoCo"], gains["AsGrad"], gains["bf16 hook"]) == ("4", "", "0.5")

    assert verdict[0] in cluster.invoke("study", str(FOLDER / "methods.toml"))
    assert len(cluster.runs) == 10
    at_target = collect_data([FOLDER], target=Target(metric="val_loss", level=5))
    assert at_target["answer"].startswith("AsGrad reaches val_loss 5 first")
    assert at_target["methods"] is None


@pytest.mark.parametrize(("seconds", "first_word"), [(90, "Use"), (91, "Keep")])
def test_ddp_is_kept_unless_a_method_is_a_tenth_sooner(seconds, first_word, cluster):
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (seconds, 1.0)}
    cluster.communicating_s = 1
    output = cluster.advise()
    assert cluster.read_verdict()[0].split()[0] == first_word
    assert ('optimizer, "ddp")' in output) == (first_word == "Keep")
    assert "--length" not in output
    assert "hook=" not in output  # the links are fast
    assert "async-diloco" in output


@pytest.mark.parametrize(
    ("metric", "first", "ddp", "good", "bad"),
    [
        ("accuracy", 0.1, 0.9, 0.892, 0.890),
        ("val_loss", 0.0, -2.0, -1.99, -1.97),
        ("reward", -90.0, -10.0, -10.09, -10.11),
        ("val_loss", 1.0, 0.0, 0.0, 1e-9),
        ("val_loss", 1.0, 1e-8, 1.009e-8, 1.011e-8),
        ("val_loss", 3.12, 3.0, 3.005, 3.007),  # a fine-tuning
    ],
)
def test_the_margin_is_small_against_ddps_result_and_its_progress(
    metric, first, ddp, good, bad, cluster
):
    cluster.metric, cluster.first_value = metric, first
    cluster.methods = {"ddp": (100, ddp), "allreduce": (50, good), "asgrad": (10, bad)}
    output = cluster.advise()
    assert cluster.read_verdict()[0].startswith("Use all-reduce: ")
    assert cluster.read_table()["AsGrad"]["from ddp"].endswith(" worse")
    assert ("ends so near 0" in output) == (abs(ddp) < 1e-6)


def test_with_seeds_the_mean_must_be_in_ddps_range_and_only_contenders_get_all(cluster):
    cluster.methods = {
        "ddp": by_seed(100, 1.0, 1.2, 0.8),
        "asgrad": by_seed(10, 0.9, 1.4, 1.4),  # lucky on the first seed
        "motef-pairs": by_seed(15, 0.5, math.nan, 0.5),
        "async-diloco": lambda seed: "MemoryError" if seed == "2" else (20, 0.5),
        "allreduce": by_seed(25, 1.3, 1.1, 1.1),  # unlucky on it
    }
    output = cluster.advise(*SEEDED)
    assert cluster.read_verdict()[0].startswith("Use all-reduce: it ends as well as ddp, 4.00")
    assert "range of ddp, 0.8 to 1.2," in output
    outcomes = [row["outcome"] for row in cluster.read_table().values()]
    assert outcomes[:3] == ["advised", "ends worse", "baseline"]
    assert Counter(outcomes[3:]) == {"not first": 5, "diverged": 1, "failed": 1}
    assert "async DiLoCo has failed on seed 2: MemoryError" in output
    assert len(cluster.runs) == 5 * 3 + 5


@pytest.mark.parametrize(
    ("words", "advised"),
    [((), "all-reduce"), (("--within", "0.1%"), "MoTEF"), (("--within", "0.05"), "AsGrad")],
)
def test_within_replaces_the_margin_and_the_range(words, advised, cluster):
    cluster.methods = {"ddp": by_seed(100, 1.0, 1.02, 0.98), "asgrad": (10, 1.04)}
    cluster.methods |= {"allreduce": (20, 1.015), "motef-pairs": (30, 1.0)}
    assert f"Use {advised}: " in cluster.advise(*words, *SEEDED)


def test_a_wide_range_does_not_excuse_half_of_ddps_progress(cluster):
    cluster.first_value = 3.1
    cluster.methods = {"ddp": by_seed(100, 3.0, 3.06, 2.94), "asgrad": (10, 3.05)}
    assert "Keep DDP" in cluster.advise(*SEEDED)


def test_if_ddp_overfits_the_best_evaluations_are_compared(cluster):
    cluster.methods = {"ddp": (100, 1.0, 2.0), "asgrad": (10, 1.6, 1.5)}
    cluster.methods["allreduce"] = 50, 1.005, 2.1
    assert "ddp overfits" in cluster.advise()
    assert cluster.read_verdict()[0].endswith(
        "1.005 after 50 s, and ddp's 1 after 100 s: 0.5% worse."
    )
    assert cluster.read_table()["AsGrad"]["from ddp"] == "50.0% worse"


@pytest.mark.parametrize("fleet", ["2 1s stragglers=1x4", "2 [1, 3]", "fleet.toml"])
def test_a_method_must_also_end_well_with_equal_speeds(fleet, cluster):
    Path("fleet.toml").write_text("[fleet]\nworkers = 2\nspeeds = 1\nstragglers = '1x4'\n")
    cluster.methods = {"ddp": (100, 1.0), "asgrad": (10, 1.0), "motef-pairs": (20, 1.0)}
    cluster.methods["async-diloco"] = 15, 1.0
    cluster.with_equal_speeds = {"asgrad": (10, 1.13), "async-diloco": "MemoryError"}
    output = cluster.advise(fleet=fleet)
    assert "Use MoTEF: " in output
    assert "AsGrad is not advised, since it ends 13.0% worse with equal speeds." in output
    assert "since it fails (MemoryError)" in output
    assert cluster.read_table()["AsGrad"]["outcome"] == "worse with equal speeds"


def test_a_longer_run_may_make_up_for_equal_speeds(cluster):
    cluster.methods = {"ddp": (100, 1.0), "asgrad": lambda epochs: (int(epochs), 1.0)}
    cluster.with_equal_speeds = {"asgrad": lambda epochs: (1, 1.0 if int(epochs) >= 6 else 2.0)}
    words = "--length", "4", "--", "--epochs", "{length}"
    assert "Use AsGrad with length=6" in cluster.advise(*words, fleet="2 1s stragglers=1x4")


def test_the_asynchronous_all_reduce_does_not_count_as_ddps_own_steps(cluster):
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.0), "async-allreduce": (25, 1.0)}
    cluster.communicating_s = 1  # so it has no overlap
    assert "with one model is all-reduce: 2.00 times" in cluster.advise()


def test_two_bits_race_beside_int4_on_slow_links(cluster):
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.0), "rotated2": (40, 1.0)}
    output = cluster.advise()
    assert '"allreduce(compressor=rotated2)"' in cluster.read_verdict()[2]
    assert "It is also the soonest method that takes DDP's own steps" in output
    assert "allreduce(compressor=int4)" in output


def test_a_race_estimates_its_duration_and_stops_after_its_minutes(cluster, monkeypatch):
    for module in ("studies.runner", "report.studied", "advice.script_race"):  # a minute for a run
        monkeypatch.setattr(f"offbeat.runtime.{module}.monotonic", lambda: 60 * len(cluster.runs))
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.0), "asgrad": (10, 1.0)}
    output = cluster.advise("--minutes", "2.5")
    assert "A run takes 1 s. Expect 9 more" in output
    assert "So far, allreduce(compressor=int4) leads: 2.00 times sooner" in output
    assert 'DistributedOptimizer(model, optimizer, "allreduce(compressor=int4)")' in output
    assert "Not tried yet: async all-reduce, AsGrad, " in output
    assert "Use " not in output
    assert [name for name, _ in cluster.runs] == ["ddp", "allreduce", "rotated2"]
    assert "Use AsGrad" in cluster.advise("--minutes", "60")
    assert len(cluster.runs) == 10
    words = "--minutes", "0", "--out", "tuned", "--tune", "lr=1,2", *SEEDED, "--lr", "{lr}"
    assert "no verdict yet" in cluster.advise(*words)


def test_with_a_budget_a_run_that_cannot_win_is_dropped(cluster):
    cluster.has_long_runs = True
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.0), "asgrad": (40, 1.0)}
    output = cluster.advise("--minutes", "60")
    assert "Use AsGrad" in output
    assert "failed" not in output
    row = cluster.read_table()["MoTEF"]
    assert (row["outcome"], row["times sooner"]) == ("dropped", "under 1.96")
    runs = len(cluster.runs)
    assert "Use AsGrad" in cluster.advise()
    assert len(cluster.runs) == runs
    cluster.advise("--out", "without a budget")
    assert "dropped" not in Path("without a budget", "results.csv").read_text()


def test_a_dropped_run_is_repeated_if_the_leader_fails_on_other_seeds(cluster):
    cluster.has_long_runs = True
    cluster.methods = {"ddp": (100, 1.0), "allreduce": by_seed(50, 1.0, 2.0, 2.0)}
    cluster.methods["asgrad"] = 70, 1.0
    assert "Use AsGrad: it ends as well as ddp, 1.43 times" in cluster.advise(
        "--minutes", "60", *SEEDED
    )
    assert cluster.list_values("asgrad", "seed") == ["0", "0", "1", "2"]


@pytest.mark.parametrize("finished", [1, 2, 3, 7, 10])
def test_an_unfinished_race_has_the_best_command_so_far(finished, cluster):
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.0), "rotated2": (25, 1.5)}
    cluster.interrupt_at = finished
    words = "2 1s stragglers=1x4", "--ddp", "train.py", "--metric", "val loss"
    cluster.invoke("advise", *words, code=130)
    command = shlex.split(next(line for line in cluster.read_verdict() if "launch --" in line))
    expected = "ddp" if finished == 1 else "allreduce(compressor=int4)"
    assert command[command.index("--algorithm") + 1] == expected


@pytest.mark.parametrize(
    ("int8", "advised"), [((40, 1.0), "int8 all-reduce"), ((40, 1.05), "exact all-reduce")]
)
def test_after_a_compressor_that_ends_worse_the_next_finer_one_races(int8, advised, cluster):
    cluster.methods = {"ddp": (100, 1.0), "bf16": (60, 1.0)}
    cluster.exact_methods = {"allreduce(compressor=int4)": (30, 1.1), "allreduce": (50, 1.0)}
    cluster.exact_methods["allreduce(compressor=int8)"] = int8
    assert f"Use {advised}: " in cluster.advise_unchanged()
    assert "--balance batch-size" in cluster.read_verdict()[2]
    assert ("exact all-reduce" in cluster.read_table()) == (advised == "exact all-reduce")
    assert cluster.read_verdict()[0] in cluster.invoke("study", str(FOLDER / "methods.toml"))


def test_the_user_chooses_the_rivals(cluster):
    cluster.methods = {"ddp": (100, 1.0), "asgrad": (10, 1.0), "motef-pairs": (50, 1.0)}
    assert "Use MoTEF" in cluster.advise("--only", "MoTEF-pairs, ddp", "--also", "dsgd")
    assert set(dict(cluster.runs)) == {"ddp", "motef-pairs", "dsgd", "bf16", "powersgd"}


def test_a_script_that_ignores_its_seed_has_no_range(cluster):
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.000001)}
    assert "seems to ignore {seed}" in cluster.advise(*SEEDED)
    assert cluster.read_verdict()[0].startswith("Use all-reduce")


def test_a_method_gets_longer_runs_while_it_can_be_first(cluster):
    def train(epoch_s, needed):
        return lambda epochs: (epoch_s * int(epochs), 1.0 if int(epochs) >= needed else 2.0)

    cluster.methods = {"ddp": train(25, 4), "allreduce": train(10, 4)}
    cluster.methods |= {"asgrad": train(2, 99), "motef-pairs": train(5, 6)}
    output = cluster.advise("--length", "4", "--", "--epochs", "{length}")
    assert cluster.read_verdict()[0].startswith(
        "Use MoTEF with length=6: it ends as well as ddp, 3.33"
    )
    assert "train.py --epochs 6" in output
    assert cluster.list_values("motef-pairs", "epochs") == ["4", "5", "6"]
    assert cluster.list_values("asgrad", "epochs") == ["4", "5", "6", "8", "12"]  # 16 take 32 s
    assert cluster.list_values("ddp", "epochs") == ["4"]
    assert "--length 4" not in output


def test_longer_runs_end_at_a_limit_or_if_the_length_has_no_effect(cluster):
    cluster.methods = {"ddp": (100, 1.0), "asgrad": (1, 2.0)}
    output = cluster.advise("--length", "0.5", "--", "--epochs", "{length}")
    assert cluster.list_values("asgrad", "epochs")[1::6] == ["0.625", "4.0"]
    assert "AsGrad end worse even at 8 times the length" in output
    output = cluster.advise("--length", "4", "--", "--other", "{length}")
    assert "A greater length gave AsGrad no more steps" in output
    assert cluster.runs[-1] == ("asgrad", {"other": "5"})


def test_all_methods_are_tuned_by_their_last_value_and_ddp_too(cluster):
    cluster.methods = {
        "ddp": lambda lr: {"1": "FloatingPointError", "0.1": (100, 1.0)}.get(lr, (100, 3.0)),
        "asgrad": lambda lr: (10, 2.0),
        "motef-pairs": lambda lr: (20, {"1": math.nan, "0.1": 4.0, "0.01": 1.0}[lr]),
        "allreduce": (5, math.nan),
    }
    output = cluster.advise("--tune", "lr=1,0.1,1e-2", "--", "--lr", "{lr}")
    assert cluster.read_verdict()[0].startswith("Use MoTEF with lr=0.01: ")
    assert cluster.read_table()["ddp"]["lr"] == "0.1"
    assert cluster.read_table()["all-reduce"]["outcome"] == "diverged"
    assert "train.py --lr 0.01" in output
    for name, _ in cluster.runs:
        assert set(cluster.list_values(name, "lr")) == {"1", "0.1", "0.01"}


def test_the_warning_of_a_rate_at_the_edge_names_options_that_work(cluster, caplog):
    cluster.methods = {"ddp": lambda lr: (100, 1 + abs(float(lr) - 4))}
    cluster.advise("--tune", "lr=1,2", "--", "--lr", "{lr}")
    assert "2 is the largest candidate. Add larger values to --tune" in caplog.text
    assert "With --set tune.widen=true" in caplog.text
    cluster.advise("--tune", "lr=1,2", "--set", "tune.widen=true", "--", "--lr", "{lr}")
    assert float(cluster.read_table()["ddp"]["lr"]) == 4


@pytest.mark.parametrize("folder", ["elsewhere", "runs/advice"])
def test_the_results_are_in_the_folder_that_out_names(folder, cluster):
    """Without --script, runs/advice is the default."""
    cluster.advise("--out", folder)
    assert Path(folder, "report.html").exists()
    assert not FOLDER.exists()


@pytest.mark.parametrize(("device", "is_slow"), [("cuda", True), ("cpu", False)])
def test_links_are_slow_only_if_quantising_saves_more_than_it_costs(device, is_slow, cluster):
    # Of 100 s, int4 saves 44. For 120 gradients of 400 MB it takes 6 s on a GPU, and 60 on a CPU.
    output = cluster.advise("--device", device, fleet=f"{FLEET} parameters=100M")
    assert ("hook=" in output) == is_slow
    assert "compressor=int4" in output  # encrypting the exact gradients would take 160 s


def test_a_hook_that_wins_is_advised_with_torchs_own_line(cluster):
    cluster.methods = {"ddp": (100, 1.0), "bf16": (60, 1.0), "powersgd": "ConfigError: sparse"}
    cluster.recorded = {"max_grad_norm": 2.0}
    output = cluster.advise()
    assert "PyTorch's own hook" in output
    assert "model.register_comm_hook(None, bf16_compress_hook)" in output
    assert "clip_grad_norm_(model.parameters(), 2.0)" in output
    assert "DistributedOptimizer(" not in output


@pytest.mark.parametrize("finished", [2, 9, 23])
def test_an_interrupted_command_has_no_verdict_and_repeats_no_run(finished, cluster):
    cluster.methods = {
        "ddp": lambda seed, **_: (100, 1 + int(seed) / 10),
        "asgrad": lambda epochs, **_: (10 * int(epochs), 3 / int(epochs)),
    }
    words = "--length", "2", "--tune", "lr=1,2", *SEEDED, "--lr", "{lr}", "--epochs", "{length}"
    cluster.interrupt_at = finished
    assert "Run the same command to continue" in cluster.advise(*words, code=130)
    assert cluster.read_verdict()[0].startswith("There is no verdict yet")
    cluster.interrupt_at = math.inf
    assert "train.py --seed {seed} --lr 1 --epochs 3" in cluster.advise(*words)
    assert len(set(map(str, cluster.runs))) == len(cluster.runs) == 10 * 2 + 2 + 2 + 3


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ((1.0, 1.0, math.nan), "diverges"),
        ((1.0, 1e6, 1.0), "diverges"),
        ((math.nan,), "not finite"),
    ],
)
def test_there_is_no_advice_if_ddp_diverges(values, reason, cluster):
    cluster.methods = {"ddp": by_seed(100, *values), "asgrad": (10, 5.0)}
    output = cluster.advise(*SEEDED, code=1)
    assert reason in output
    assert "Use " not in output


def test_an_evaluation_that_says_little_is_questioned(cluster):
    cluster.methods, cluster.first_value, cluster.evaluated_share = {"ddp": (100, 1.0)}, 0.99, 0.8
    output = cluster.advise()
    assert "is already as good as its result" in output
    assert "is at step 96 of 120" in output
    cluster.evaluated_share = 0.4
    assert "Evaluate after the last step" in cluster.advise("--out", "other", code=2)


def test_a_metric_needs_a_direction(cluster):
    cluster.metric, cluster.methods = "wins", {"ddp": (100, 20), "asgrad": (10, 30)}
    assert "--set better.wins=higher" in cluster.advise(code=2)
    assert "Use AsGrad" in cluster.advise("--set", "better.wins=higher")
    assert 'did you mean "wins"' in cluster.advise("--set", "advice.metric=win", code=2)


@pytest.mark.parametrize(
    "override", ["target.val_loss=5", "experiment.stop.seconds=600", "grid.latency_s=[0.1, 0.2]"]
)
def test_a_target_a_time_limit_or_another_axis_ranks_by_the_time_to_a_target(override, cluster):
    cluster.methods = {"ddp": (100, 1.0), "asgrad": (10, 2.0)}
    output = cluster.advise("--set", override)
    assert " reaches val_loss " in cluster.read_verdict()[0]
    assert 'optimizer, "asgrad(compressor=int4)")' in output


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--length 4 -- --epochs 4", "have no {length}"),
        ("-- --epochs {length}", "as in --length 4"),
        ("--length 0 -- {length}", "positive number"),
        ("--length nan -- {length}", "positive number"),
        ("--tune lr=1,2 -- --lr {rate}", "have no {lr}"),
        ("--tune lr -- {lr}", "a name and its candidates"),
        ("--tune lr=1,,2 -- {lr}", "a name and its candidates"),
        ("--tune lr=1 --tune lr=2 -- {lr}", "given twice"),
        ("--tune seed=1,2 -- {seed}", "another name"),
        ("--within 1", "such as 0.5%"),
        ("--within nan", "such as 0.5%"),
        ("--only dsgd", "with --also"),
        ("--device tpu", "must be one of"),
    ],
)
def test_a_mistake_is_refused_before_any_run(words, message, cluster):
    assert message in cluster.advise(*shlex.split(words), code=2)
    assert not cluster.runs


def test_other_braces_reach_the_script_as_they_are(cluster, caplog):
    cluster.advise("--", "--json", '{"a": {"b": 1}}', "--lr", "{lr}")
    assert cluster.runs[0][1] == {"json": '{"a": {"b": 1}}', "lr": "{lr}"}
    assert "pass --tune lr=A,B" in caplog.text
    assert make_request(Path("t.py"), ["{length}"], FLEET, length="1e3").length == 1000


def test_rates_are_charged_for_the_device_unless_the_fleet_has_its_own(cluster):
    stand_in = parse_fleet(complete_fleet_text("2 1s parameters=1B", None))
    assert (stand_in.rates.gloo, stand_in.device, stand_in.evaluations) == (1e9, "cuda", "free")
    text = "[fleet]\nworkers = 2\nspeeds = 1\nparameters = 99\ndevice = 'cpu'\nrates.gloo = 5e6\n"
    Path("fleet.toml").write_text(text)
    for given, device in (None, "cpu"), ("cuda", "cuda"):
        measured = parse_fleet(complete_fleet_text("fleet.toml", given))
        assert (measured.rates.gloo, measured.device) == (5e6, device)
    assert "the fleet's rates for cpu" in cluster.advise(fleet="fleet.toml")
    Path("fleet.toml").unlink()
    assert cluster.read_verdict()[0].startswith("Keep DDP")
    assert "contradicts" in cluster.advise("--device", "cpu", fleet="2 1s device=cuda", code=2)


def test_an_unchanged_script_gets_its_whole_launch_line(cluster):
    cluster.communicating_s = 1
    cluster.methods = {
        "ddp": (100, 1.0),
        "motef-pairs": lambda epochs, **_: (5 * int(epochs), 1.0 if epochs == "5" else 2.0),
    }
    cluster.unchanged["collectives"] = [
        {"line": "train.py:41", "call": "all_reduce", "calls": 300, "seconds": 5}
    ]
    words = "--metric", "train loss", "--length", "4", "--device", "cpu", *SEEDED
    output = cluster.advise_unchanged(*words, "--epochs", "{length}", "--save", "{out}/a b")
    verdict = cluster.read_verdict()
    assert verdict[0].startswith("Use MoTEF with length=5: it ends as well as ddp, 4.00 times")
    assert verdict[-1].startswith("For MoTEF, the result is that of rank 0's own model")
    assert shlex.split(verdict[2]) == [
        *("offbeat", "launch", "--fleet"),
        "2 1s stragglers=1x4 evaluations=free rates={} device=cpu",
        *("--ddp", "train.py", "--algorithm", "motef-pairs", "--balance", "batch-size"),
        *("--metric", "val loss", "--metric", "train loss"),
        *("--", "--seed", "0", "--epochs", "5", "--save", "runs/advised/a b"),
    ]
    assert verdict[2] in output
    assert "async-allreduce" in dict(cluster.runs)
    assert "20% of the time in the script's own collectives" in output
    rows = collect_data([FOLDER])["machines"][0]["rows"]
    assert rows == [["train.py:41", "all_reduce", 300, 5, 5]]


@pytest.mark.parametrize(("seconds", "advised"), [(49.9, "all-reduce"), (49, "AsGrad")])
def test_in_a_tie_an_unchanged_script_gets_the_method_that_is_most_like_ddp(
    seconds, advised, cluster
):
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.0), "asgrad": (seconds, 1.0)}
    assert f"Use {advised}: " in cluster.advise_unchanged()


def test_only_what_can_run_an_unchanged_script_races(cluster):
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.0)}
    cluster.unchanged["resize_obstacle"] = "it has no DataLoader"
    output = cluster.advise_unchanged()
    assert "It has no DataLoader. After a port" in output
    assert "--balance" not in cluster.read_verdict()[2]

    cluster.runs.clear()
    cluster.unchanged["needs_ddp"] = "it uses FSDP"
    output = cluster.advise_unchanged("--out", "sharded")
    assert "Keep DDP: no other method can run this script unchanged. It uses FSDP." in output
    assert "--algorithm ddp --metric 'val loss'" in output
    assert cluster.runs == [("ddp", {})]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--ddp train.py --script train.py", "Keep one"),
        ("--script train.py --metric loss", "--set advice.metric=NAME"),
        ("--ddp missing.py", "--ddp: there is no file"),
        ("--ddp train.py --metric step", "column of every run"),
        ("--ddp train.py --also allreduce(hook=bf16)", "it is PyTorch's own"),
    ],
)
def test_a_mistake_about_an_unchanged_script_is_refused_before_any_run(words, message, cluster):
    assert message in cluster.invoke("advise", FLEET, *words.split(), code=2)
    assert not cluster.runs


@needs_chromium
@pytest.mark.wide
def test_the_page_opens_with_the_verdict_and_the_table(cluster):
    cluster.methods = {"ddp": (100, 1.0), "allreduce": (50, 1.0)}
    cluster.advise()
    page, messages = browse((FOLDER / "report.html").absolute().as_uri())
    assert messages == []
    body = page.partition("<main>")[2].partition("</main>")[0]
    texts = (
        FLEET,
        "Use all-reduce",
        ">copy<",
        "val_loss is 1",
        "ddp(hook=bf16)",
        "the default rates",
        "Ranking",
    )
    assert sorted(texts, key=body.index) == list(texts)


def test_the_line_for_a_gossip_rule_names_the_ring_that_the_race_gave_it():
    (line,) = write_script_lines({"algorithm": "rule.py:Rule"}, {"graph": "ring"})
    assert line.endswith('(model, optimizer, "rule.py:Rule", "ring")')
