"""Under ``offbeat launch``, a resumed trainer has the rates of that trainer without offbeat."""

import json
import sys
from importlib.util import find_spec

import pytest
from forked_launches import launch_functions
from forks import TRAINERS, run_forked

pytestmark = [
    pytest.mark.wide,
    pytest.mark.skipif(
        not (find_spec("lightning") and find_spec("transformers")), reason="needs both trainers"
    ),
]

CASES = {
    "more epochs": ({}, {"epochs": 6, "lr": 0.003, "decay": 0.1}, 12),
    "more epochs on a plateau": ({"plateau": True}, {"epochs": 6, "lr": 0.003}, 12),
    "more steps": ({"steps": 7}, {"steps": 14}, 7),
    "failed validation": ({"plateau": True, "event": [6, "in validation", "raise"]}, {}, 5),
    "failed last validation": ({"event": [12, "in validation", "raise"]}, {}, 11),
    "complete": ({}, {}, 12),
    "stopped early": ({"stop_step": 6}, {}, 6),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("trainer", ["hugging_face", "lightning"])
def test_a_second_launch_follows_its_arguments(tmp_path, trainer, case):
    def launch(options, code=0):
        (tmp_path / "a.jsonl").write_text("")
        function = f"scheduled_trainers.run_{trainer}"
        if "method" in options:
            assert launch_functions(tmp_path, function, options, preload=TRAINERS) == [code]
        else:  # the reference is a plain process, since launch refuses a script that is not ported
            program = f"import scheduled_trainers; {function}('a', **{options!r})"
            run_forked([sys.executable, "-c", program], TRAINERS, cwd=tmp_path, check=True)
        return list(map(json.loads, (tmp_path / "a.jsonl").read_text().splitlines()))

    options, changes, first_step = CASES[case]
    launch(options | {"method": "allreduce"}, code=int("event" in options))
    *rows, end = launch(options | changes | {"method": "allreduce"})
    *expected, expected_end = launch(options | changes)
    assert end == expected_end
    assert [row["step"] for row in rows] == list(range(first_step, len(expected)))
    for row in rows:
        assert row["settings"] == pytest.approx(expected[row["step"]]["settings"], 1e-9), row
