"""The race of ``benchmarks/race.py`` runs, on stragglers and links that are as slow as stated."""

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest
from namespaces import needed

from offbeat.workers.data.images import SYSTEM_FOLDERS

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "race.py"
IMAGES = Path(SYSTEM_FOLDERS["fashion-mnist"])


@needed
@pytest.mark.soak
@pytest.mark.skipif(not IMAGES.exists(), reason="needs the package dataset-fashion-mnist")
def test_the_quick_race_trains_on_a_slow_cluster(tmp_path):
    pytest.importorskip("torch")
    output = subprocess.check_output([sys.executable, SCRIPT, "--quick"], cwd=tmp_path, timeout=300)
    figures = json.loads(output.splitlines()[-1])["figures"]
    ddp = figures["DDP"]
    # Each of 24 steps waits 0.2 s for the stragglers, and 0.2 s for the links.
    assert ddp["predicted_s"] == pytest.approx(24 * 0.4)
    assert ddp["seconds"] > 0.9 * ddp["predicted_s"]
    assert figures["async-diloco"]["seconds"] < ddp["seconds"]
    assert all(one["loss"] < 0.8 * math.log(10) for one in figures.values())


@needed
@pytest.mark.soak
@pytest.mark.skipif(not IMAGES.exists(), reason="needs the package dataset-fashion-mnist")
def test_the_quick_race_on_zeromq_trains_on_sleeping_workers(tmp_path):
    command = [sys.executable, SCRIPT.with_name("race_core.py"), "--quick"]
    output = subprocess.check_output(command, cwd=tmp_path, timeout=300)
    figures = json.loads(output.splitlines()[-1])["figures"]
    assert figures["seconds"] > 8 * 24 / (6 / 0.05 + 2 / 0.2)
    assert figures["loss"] < 0.8 * math.log(10)
