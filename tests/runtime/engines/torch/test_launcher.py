"""What a job remembers across restarts, and the keys that failed attempts leave in its store."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

import offbeat
from offbeat.runtime.api.ranks import claim_folder
from offbeat.runtime.cli.ranks import replace_run_once
from offbeat.runtime.engines.torch import launcher


@pytest.fixture
def restart(monkeypatch):
    """Give this process torchrun's store, and return a function that makes it a new attempt."""
    store = dist.HashStore()
    monkeypatch.setattr(launcher, "connect_store", lambda: store)
    monkeypatch.setattr(launcher, "_remembered", set())
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    return launcher._remembered.clear


def write_run(folder, steps):
    offbeat.run("quadratic(2)", "pure", 2, stop={"steps": steps}, folder=folder)


def test_each_attempt_gets_one_empty_store(restart):
    for attempt in range(3):
        with ThreadPoolExecutor(3) as pool:
            first, *others = pool.map(launcher.open_empty_store, range(3), [3] * 3)
        assert not first.check(["address"])
        first.set("address", str(attempt))
        assert [int(store.get("address")) for store in others] == [attempt] * 2


def test_only_a_restart_continues_a_folder_and_only_its_own(restart, tmp_path):
    write_run(tmp_path / "old", 1)
    assert not claim_folder(tmp_path / "old")
    assert not claim_folder(tmp_path / "new")
    write_run(tmp_path / "new", 1)
    assert not claim_folder(tmp_path / "new")
    restart()
    assert claim_folder(tmp_path / "new")
    assert not claim_folder(tmp_path / "old")


def test_overwrite_replaces_the_old_run_however_often_the_ranks_restart(restart, tmp_path):
    folder = tmp_path / "run"
    write_run(folder, 1)
    with pytest.raises(offbeat.ComputeError), replace_run_once(folder):
        raise offbeat.ComputeError("a rank was killed before the first checkpoint")
    assert offbeat.resume(folder).final["step"] == 1
    restart()
    with replace_run_once(folder):
        write_run(folder, 2)
    restart()
    with replace_run_once(folder):
        assert offbeat.resume(folder).final["step"] == 2
    assert list(tmp_path.iterdir()) == [folder]
