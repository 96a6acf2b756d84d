"""The race of ``benchmarks/real_size.py`` runs, and derives its figures correctly."""

import json
import os
import subprocess
import sys
import warnings
from pathlib import Path
from unittest.mock import patch

import pytest
from namespaces import needed

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "real_size.py"


@pytest.fixture
def real_size(monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.syspath_prepend(SCRIPT.parent)
    with patch.dict(os.environ), warnings.catch_warnings():  # the script limits the threads
        warnings.simplefilter("ignore", DeprecationWarning)  # from torch.distributed.optim
        import real_size
    return real_size


def test_the_cases_have_the_stated_model_and_links(real_size):
    fast, slow = (real_size.Run("DDP", case, steps=1) for case in ("straggler", "both"))
    assert 25e6 <= fast.parameters < 25.1e6
    assert [8 * fast.bandwidth, 8 * slow.bandwidth] == pytest.approx([1.6e9, 200e6], rel=0.01)
    assert [4 * fast.find_pass_s(rank) for rank in range(4)] == [1.5, 1.5, 1.5, 6]


def test_the_quick_race_has_each_case_and_the_full_one_each_contender(real_size):
    quick, further = real_size.QUICK_FIELDS, real_size.FURTHER_FIELDS
    assert list(quick) == list(further) == list(real_size.CASES)
    names = {name for case in quick for name in quick[case] + further[case]}
    names |= {name for field in real_size.README_FIELDS.values() for name in field}
    assert names | {"DDP"} == set(real_size.CONTENDERS)
    assert all(name in quick[case] for case, name in real_size.AIMS)


def mark_steps(durations_s, micro_batches):
    """Return the marks of a rank that uses a tenth of a core."""
    from real_size_training import Mark

    ends_s = [sum(durations_s[:index]) for index in range(len(durations_s) + 1)]
    return [Mark(end_s, index * micro_batches, end_s / 10) for index, end_s in enumerate(ends_s)]


def test_settling_steps_are_not_timed(real_size):
    from real_size_training import summarize_marks

    marks = [mark_steps([9, 9, 2, 2, 2], count) for count in (5, 5, 5, 1)]
    timing = summarize_marks(marks, accumulate=4, settling_steps=2)
    assert timing == (pytest.approx(2), pytest.approx(0.2), [5, 5, 5, 1])


def test_the_last_batch_of_a_straggler_does_not_delay_an_asynchronous_run(real_size):
    from real_size_training import summarize_marks

    marks = [mark_steps([1] * 9, 1)] * 3 + [mark_steps([4] * 3, 1)]
    timing = summarize_marks(marks, accumulate=1, settling_steps=2)
    assert timing.step_s == pytest.approx(4 / 3.25)


def test_a_speed_is_relative_to_ddp_in_the_same_part(real_size, monkeypatch, capsys, tmp_path):
    results = tmp_path / "results.jsonl"
    seconds = iter([6.0, 3.0, 8.0, 2.0])
    monkeypatch.setattr(real_size, "time_run", lambda run: real_size.Timing(next(seconds), 1, []))
    for name in (real_size.BALANCED, "async-allreduce, balance"):
        real_size.race_case([real_size.Run(one, "straggler", 3) for one in ("DDP", name)], results)

    options = ["--results", str(results), "--cases"]
    monkeypatch.setattr(sys, "argv", ["real_size.py", *options])
    with pytest.raises(SystemExit, match="1"):  # 2.0 misses the aim
        real_size.main()
    output = capsys.readouterr().out
    assert "| DDP | 7.00 (1.00) |\n| allreduce, balance | 3.00 (2.00) |" in output
    assert "| async-allreduce, balance | 2.00 (4.00) |" in output

    monkeypatch.setattr(sys, "argv", ["real_size.py", "--parameters", "1e6", *options])
    with pytest.raises(SystemExit, match="no runs with this --parameters"):
        real_size.main()


@needed
@pytest.mark.soak
def test_each_kind_of_contender_runs_on_a_slow_cluster(tmp_path):
    pytest.importorskip("torch")
    names = ["DDP, PowerSGD hook", "allreduce, balance", "async-diloco, int4", "dsgd", "launch"]
    command = [sys.executable, SCRIPT, "--cases", "both", "--contenders", *names]
    command += ["--parameters", "1e6", "--seconds", "0.4", "--steps", "3"]
    subprocess.run(command, cwd=tmp_path, timeout=600, check=True)
    lines = (tmp_path / "real_size.jsonl").read_text().splitlines()
    shares = {one["contender"]: one["shares"] for one in map(json.loads, lines)}
    assert list(shares) == ["DDP", *names]
    assert shares["DDP"] == pytest.approx([4, 4, 4, 4], abs=0.5)
    assert shares["allreduce, balance"][-1] < 3
