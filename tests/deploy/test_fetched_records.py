"""Which host's records become those of a run over ssh."""

from offbeat.deploy.remote.following import measure_coverage


def test_the_host_with_the_evaluations_wins_over_one_with_more_rows(tmp_path):
    for name, steps, evaluations in ("first", [1, 9], '{"step": 9}\n'), ("other", [1, 5, 9], ""):
        (tmp_path / name).mkdir()
        (tmp_path / name / "metrics.jsonl").write_text("".join(f'{{"step": {s}}}\n' for s in steps))
        (tmp_path / name / "evaluations.jsonl").write_text(evaluations)
    first, other = (measure_coverage(tmp_path / name, True) for name in ("first", "other"))
    assert first.step == 9
    assert first > other > measure_coverage(tmp_path / "first", False)
