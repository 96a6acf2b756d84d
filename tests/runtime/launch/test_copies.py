"""Which of an unchanged script's files count as finished, and where they are copied."""

import os
import shutil
import time
from types import SimpleNamespace

import pytest
import torch

from offbeat.runtime.distributed.peers.disk.attempts import STEP_MARK
from offbeat.runtime.launch.copies.exchange import Inventory, list_deleted, plan_transfers
from offbeat.runtime.launch.copies.finished import FinishedFiles, note_interruption
from offbeat.runtime.launch.copies.lists import CopyLists, Version
from offbeat.runtime.launch.copies.mirror import Mirror


class Host:
    """A copy of a project, in which the test plays the script."""

    def __init__(self, folder):
        self.root = folder / "work"
        self.root.mkdir(parents=True)
        (self.root / "train.py").write_text("")
        self.lists = CopyLists(self.root, folder / "a")
        self.lists.note_all_as_sent()
        self.launch = SimpleNamespace(copy=self.root, copy_lists=folder / "a", scratch=folder, process_index=0)  # fmt: skip # noqa: E501
        self.ranks = SimpleNamespace(list_pids=lambda: [os.getpid()], was_killed=False)
        self.files = FinishedFiles(self.launch, self.ranks)
        self.files.begin()

    def write(self, place, text="whole"):
        (self.root / place).parent.mkdir(exist_ok=True)
        (self.root / place).write_text(text)

    def train(self, scans=2):
        for _ in range(scans):
            time.sleep(0.02)
            (self.launch.scratch / STEP_MARK).touch()
            time.sleep(0.02)
            self.files.scan()

    @property
    def finished(self):
        return sorted(self.lists.read_finished().files)

    def download(self, places, folder):
        for place in places:
            (folder / place).parent.mkdir(exist_ok=True)
            shutil.copy2(self.root / place, folder / place)

    def fetch(self, mirror):
        mirror.fetch_finished("a", self.lists.read_finished(), self.download)


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path / "host")


def test_a_folder_is_finished_once_the_script_trains_on(host):
    host.train()
    host.write("step-1/model")
    host.files.scan(), host.files.scan()
    assert host.finished == []
    host.write("step-1/optimizer")
    host.train()
    assert host.finished == ["step-1/model", "step-1/optimizer"]


def test_a_save_in_the_background_holds_its_folder_back_but_a_log_does_not(host):
    with (host.root / "log").open("w"):
        host.train(3)
        host.write("last.pt"), host.write("step-1/first")
        with (host.root / "step-1/second").open("w"):
            host.train(4)
            assert host.finished == ["last.pt"]
        host.train()
        assert host.finished == ["last.pt", "step-1/first", "step-1/second"]


def test_after_a_kill_only_a_whole_file_on_its_own_is_finished(host):
    host.train()
    host.write("torn.pt"), (host.root / "step-1").mkdir()
    torch.save(1, host.root / "last.pt"), torch.save(1, host.root / "step-1/model.pt")
    host.ranks.was_killed = True
    host.files.end()
    assert host.finished == ["last.pt"]
    host.files.begin(), host.train()
    assert host.finished == ["last.pt"]


def test_ctrl_c_within_a_save_leaves_that_unfinished_but_not_the_scripts_last_one(host):
    host.train()
    host.write("step-1/model")
    with (host.root / "step-1/optimizer").open("w"):
        note_interruption(host.launch)
    time.sleep(0.02)
    host.write("interrupted.pt")
    host.files.end()
    assert host.finished == ["interrupted.pt"]


def test_the_run_folder_follows_a_rotation_and_keeps_a_whole_version(host, tmp_path):
    mirror, files = Mirror(tmp_path), tmp_path / "files" / "a"
    host.write("step-1/model"), host.write("last.pt"), host.train(), host.fetch(mirror)
    shutil.rmtree(host.root / "step-1"), host.train(), host.fetch(mirror)
    assert (files / "step-1/model").exists()  # until there is a newer one
    host.write("step-2/model"), host.train(), host.fetch(mirror)
    assert sorted(path.name for path in files.iterdir()) == ["last.pt", "step-2"]
    host.write("last.pt", "cut")
    written = {place: one.in_seconds for place, one in host.lists.classify()[0].items()}
    mirror.fetch_rest("a", written, host.download)
    assert [path.read_text() for path in sorted(files.glob("last.pt*"))] == ["whole", "cut"]
    identity = host.lists.read_finished().identity
    assert not Mirror(tmp_path).list_orphans([identity], [])
    assert sorted(Mirror(tmp_path).list_orphans([], [])) == ["last.pt", "step-2/model"]


def test_a_file_that_changes_while_it_is_fetched_holds_its_folder_back(host, tmp_path):
    host.write("step-1/model"), host.write("step-1/optimizer"), host.train()
    host.write("step-1/optimizer", "cut")
    host.fetch(Mirror(tmp_path))
    assert not (tmp_path / "files").exists()


def test_a_received_file_never_replaces_one_that_was_written_here(host):
    host.write("own", "own")
    for name in "own", "new", "train.py":
        host.lists.incoming.mkdir(exist_ok=True)
        (host.lists.incoming / name).write_text("theirs")
    host.lists.adopt_incoming({"new": "b"})
    written, received = host.lists.classify()
    assert (list(written), sorted(received)) == (["own"], ["new", "train.py"])
    assert (host.root / "own").read_text() == "own"


def test_every_copy_gets_the_newest_finished_version_and_loses_a_deleted_one():
    old, new = Version(1, 10**9, "a"), Version(1, 2 * 10**9)
    inventories = {
        0: Inventory("a", ["last", "log", "torn"], {"last": new, "log": new}),
        1: Inventory(),  # it works in the first one's copy
        2: Inventory("b", ["log"], {"log": old}, {"last": old, "deleted": old}),
        3: Inventory("c", received={"best": Version(1, 1, "gone")}),
    }
    transfers = [(one.place, one.source, one.receivers) for one in plan_transfers(inventories)]
    assert transfers == [("best", 3, [0, 2]), ("last", 0, [2, 3]), ("log", 0, [3])]
    assert list_deleted(inventories[2], inventories) == {"deleted"}
