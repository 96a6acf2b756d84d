"""The verdict, the medians and the gains of a script's study, whose runs have known curves."""

import csv

import pytest

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.report.report import collect_data
from offbeat.runtime.studies import script_cell
from offbeat.runtime.studies.lines import encode_line, start_line
from offbeat.runtime.studies.script_metrics import find_directions


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a study in which each name has, for each seed, (seconds per point, *values) or None."""
    (tmp_path / "train.py").touch()

    def run_study(curves, metric="val_loss", first_steps=None, **sections):
        def make_line(job):
            name, table = job.table["arguments"][0], job.table
            line = start_line(job.cell, table) | {"wall_s": 1, "inputs": {}}
            if curves[name][table["seed"]] is None:
                return line | {"error": "FloatingPointError: NaN"}
            period_s, *values = curves[name][table["seed"]]
            period_s *= int(table["fleet"][0]) / 2
            steps = list(range(max(len(values), 2)))
            costs = {"step": steps, "time_s": [period_s * step for step in steps]}
            curve = costs | {"loss": [period_s] * len(steps)}
            evaluations = costs | {metric: values} if values else {}
            fleet = {"workers": 2, "spec": table["fleet"]}
            return line | {
                "recorded": {"algorithm": {"name": name}, "fleet": fleet, "training_loop": {}},
                "final": {key: one[-1] for key, one in (curve | evaluations).items()},
                "first_step": (first_steps or {}).get(name, 0),
                "curve": curve,
                "evaluations": evaluations,
                **{"better": {}, "reason": "finished", "histogram": [1], "topology": None},
                "splits": {},
            }

        def run_cells(work, jobs, limit_s, find_time_to_beat):
            yield from (encode_line(make_line(job)) for job in work)

        monkeypatch.setattr(script_cell, "run_script_cells", run_cells)
        table = {
            "seeds": len(next(iter(curves.values()))),
            "experiment": {"script": f"{tmp_path}/train.py {{x}} {{seed}}", "fleet": "2 1s"},
            **({} if "tune" in sections else {"grid": {"x": list(curves)}}),
        }
        result = offbeat.study(table | sections, tmp_path / "study")
        assert not result._unwritten
        return result, collect_data([result.folder])

    return run_study


def test_the_gain_over_ddp_is_in_the_verdict_and_in_the_table(run):
    curves = {"ddp": [(8, 4, 2, 1)] * 3, "ours": [(2, 4, 2, 1.5), (4, 4, 2, 1.5), (10, 4, 2, 1.5)]}
    result, data = run(curves, target={"val_loss": 2})
    assert data["answer"].splitlines() == [
        "ours reaches val_loss 2 first, after 4 s. Next is ddp, after 8 s.",
        "The leader is 2.00 times as fast as ddp, which takes 8 s. It ends at 1.5 after 8 s, and "
        "ddp at 1 after 16 s.",
        "These are medians. ours is ahead in 2 of 3 seeds.",
        "At the stricter target 1.38, ddp leads, after 12.28 s, and ours never gets there. No "
        "other setting gets to ddp's last value sooner than ddp.",
    ]
    rows = csv.DictReader((result.folder / "results.csv").read_text().splitlines())
    assert [float(row["speedup"]) for row in rows] == [1, 1, 1, 4, 2, 0.8]


def test_a_gain_is_over_ddp_on_the_same_fleet_also_without_a_given_target(run):
    grid = {"x": ["ddp", "ours"], "fleet": ["2 1s", "8 1s"]}
    result, _ = run({"ddp": [(6, 4, 2)], "ours": [(2, 4, 2)]}, grid=grid)
    assert [row["speedup"] for row in result.rows] == [1, 1, 3, 3]


@pytest.mark.parametrize(("second_s", "is_tie"), [(10.4, True), (10.6, False)])
def test_a_near_tie_is_a_tie_and_one_seed_is_one_seed(second_s, is_tie, run):
    answer = run({"a": [(10, 4, 2)], "b": [(second_s, 4, 2)]})[1]["answer"]
    assert answer.startswith("It is a tie") == is_tie
    assert "rests on one seed" in answer
    assert "ddp" not in answer


@pytest.mark.parametrize(("metric", "sign"), [("val_mse", 1), ("val_f1", -1)])
def test_a_failed_seed_is_the_worst_value_in_either_direction(metric, sign, run):
    def end_at(period_s, value):
        return period_s, sign * 9, sign * 5, sign * value

    curves = {
        "lucky": [end_at(1, 1), None, (1,)],  # the last ends before its first evaluation
        "shaky": [end_at(2, 1), end_at(6, 3), None],
        "steady": [end_at(5, 2)] * 3,
        "broken": [None] * 3,
    }
    result, data = run(curves, metric, target={metric: sign * 5})
    assert data["answer"].startswith(f"steady reaches {metric} {sign * 5} first, after 5 s.")
    assert "Of 4 settings, 2 do not" in data["answer"]
    assert f'without recording "{metric}"' in result.rows[2]["error"]
    headings, _, lines = result.summary()
    assert [line[headings.index(metric)] for line in lines] == [
        "",
        f"{sign * 3}",
        f"{sign * 2}",
        "",
    ]
    column = [name for name, _ in data["table"]["columns"]].index(metric)
    assert [row[column] for row in data["table"]["rows"]] == [None, sign * 3, sign * 2, None]
    assert [line[-1] for line in lines] == ["failed (2 of 3)", "failed (1 of 3)", "", "failed"]


def test_tuning_goes_by_the_evaluation_and_the_report_agrees(run):
    # The training loss is the first number, and would choose in this order.
    curves = {"none": [(1,)], "nan": [(2, 0.1, 0.99, None)], "poor": [(3, 0.1, 0.2)]}
    curves["good"] = [(4, 0.1, 0.9)]
    result, data = run(curves, "val_auc", tune={"grid": {"x": list(curves)}})
    assert [row["x"] for row in result.rows] == ["good"]
    assert 'the highest "val_auc' in result.tuning
    assert data["table"]["rows"][0][0] == "good"


@pytest.mark.parametrize("by", ["seconds_to_target", "val_los"])
def test_tuning_fails_if_no_candidate_has_a_score(by, run):
    tune = {"grid": {"x": ["a", "b"]}, "by": by}
    with pytest.raises(ConfigError, match=f'no candidate has a finite "{by}"'):
        run({"a": [(1, 4, 3)], "b": [(1, 4, 2)]}, tune=tune, target={"val_loss": 1})


def test_any_metric_can_be_a_target_and_its_direction_repeats_no_run(run):
    curves, target = {"a": [(10, 0, 4)]}, {"wins": 1}
    with pytest.raises(ConfigError, match=r'better = { "wins" = "higher" }'):
        run(curves, "wins", target=target)
    result, _ = run(curves, "wins", target=target, better={"wins": "higher"})
    assert (result.reused, result.rows[0]["seconds_to_target"]) == (1, 2.5)


def test_the_usual_metrics_have_a_direction():
    lower = ["val/MAE", "valRMSE", "wer", "dice_loss", "fid_score", "top1_err", "loss_f1"]
    higher = ["macro-F1", "roc_auc", "mIoU", "mAP50", "rougeL", "r2", "bleu4", "score"]
    expected = dict.fromkeys(lower, "lower") | dict.fromkeys(higher, "higher")
    assert find_directions([*lower, *higher, "neg_mse", "grad_norm", "lr"]) == expected


@pytest.mark.parametrize(("steps", "failed"), [((30, 0), [True, False]), ((30, 30), [False] * 2)])
def test_a_run_fails_if_it_begins_later_than_another(steps, failed, run):
    curves = {"a": [(1, 4, 2)], "b": [(2, 4, 2)]}
    result, data = run(curves, first_steps=dict(zip(curves, steps, strict=True)))
    assert ["checkpoint at step 30" in str(row["error"]) for row in result.rows] == failed
    assert data["answer"].startswith("b reaches" if any(failed) else "a reaches")
    assert "step 30" in " ".join(data["warnings"])


def test_redirected_output_has_a_line_for_each_run(run, capsys):
    run({"a": [(1, 4, 2)], "b": [None]})
    lines = [line for line in capsys.readouterr().err.splitlines() if line.startswith("[")]
    assert lines == [
        "[1/2] a, seed 0: finished",
        "[2/2] b, seed 0: failed: FloatingPointError: NaN",
    ]
