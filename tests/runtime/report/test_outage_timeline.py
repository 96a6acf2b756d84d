"""A timeline shows a worker as away during its outages, and not as computing."""

import pytest

import offbeat
from offbeat.runtime.api.trace_summary import AWAY, COMPUTE
from offbeat.runtime.report.report import collect_data


@pytest.mark.parametrize(
    "outages",
    [
        {"outages": [{"worker": 1, "from_s": 2.5, "to_s": 12.5}]},
        {"availability": "failures(4, 3, workers=1..1)"},
    ],
    ids=str,
)
@pytest.mark.parametrize("method", ["allreduce", "minibatch"])
def test_a_paused_job_does_not_compute(method, outages, tmp_path):
    fleet = {"workers": 2, "on_outage": "pause", **outages}
    result = offbeat.run(
        "quadratic", method, fleet, stop={"gradients": 20}, folder=tmp_path / "run"
    )
    (timeline,) = collect_data([tmp_path / "run"])["timelines"]
    seconds = {
        kind: sum(span[3] - span[2] for span in timeline["spans"] if span[:2] == (kind, 1))
        for kind in (COMPUTE, AWAY)
    }
    end_s = result.final["time_s"]
    assert end_s > 11
    assert seconds == pytest.approx({COMPUTE: 10, AWAY: end_s - 10}, rel=1e-4)
    assert sum(timeline["load"][1]) / 100 == pytest.approx(10 / end_s, abs=0.01)
