"""The parts of a machine's recovery that need no processes."""

import shutil
import signal
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from offbeat.core.errors import is_raised_by_script
from offbeat.runtime.allreduce.quorum.views import Position
from offbeat.runtime.distributed.model import parameters
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.model.step_randomness import StepRandomness
from offbeat.runtime.distributed.peers.disk import note_files, saved_state
from offbeat.runtime.distributed.peers.disk.attempts import ATTEMPT, Attempt, write_line
from offbeat.runtime.distributed.peers.disk.note_files import CrashLog, NoteFiles
from offbeat.runtime.distributed.peers.disk.saved_state import DamagedState, StateFolder
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.thread.ledger import Ledger
from offbeat.runtime.distributed.peers.thread.member import RunMember
from offbeat.runtime.distributed.rounds.mailbox import RoundMailbox
from offbeat.runtime.distributed.state.changed_settings import ChangedSettings
from offbeat.runtime.distributed.state.model_state import BufferBackup, ModelState
from offbeat.runtime.distributed.state.script_setup import read_setup
from offbeat.runtime.distributed.state.state_codec import StateLayout, decode_state, encode_state
from offbeat.runtime.formats.versions import NewerFormatError
from offbeat.runtime.launch.run_folder import claim_run_folder
from offbeat.runtime.launch.supervisor import Supervisor

STORED = Path(__file__).parents[2] / "compat" / "launch_states"


def test_the_state_of_format_1_opens_whole():
    state = StateFolder(STORED / "format-1").read(checks_sum=True)
    assert state["of step"]["step"] == state["of step"]["objects"]["counter"]["passes"] == 20
    assert sorted(state["model"]["frozen"]["order"].tolist()) == list(range(50))
    assert [one["step"] for one in state["optimizers"][0]["state"].values()] == [20, 20, 10, 10]


@pytest.mark.parametrize(
    ("release", "method"), [path.parts[-3:-1] for path in sorted(STORED.glob("*/*/expected.pt"))]
)
def test_the_state_of_a_release_has_the_moments_and_objects_of_its_script(release, method):
    state = StateFolder(STORED / release / method / "state").read(checks_sum=True)
    expected = torch.load(STORED / release / method / "expected.pt")
    assert state["of step"]["step"] == expected["steps"]
    assert state["of step"]["objects"]["scheduler"] == expected["scheduler"]
    moments = state["optimizers"][0]["state"]
    torch.testing.assert_close(moments, expected["optimizer"]["state"], rtol=0, atol=0)


@pytest.mark.parametrize("keep", [0, 30, 100, -1, "flip"])
def test_a_damaged_file_is_recognised(tmp_path, keep):
    path = tmp_path / "state.bin"
    saved_state.write_state_file(path, encode_state({"x": torch.arange(100.0)}))
    data = path.read_bytes()
    assert saved_state.read_state_file(path)["x"].equal(torch.arange(100.0))
    path.write_bytes(data[:-200] + b"\1" + data[-199:] if keep == "flip" else data[:keep])
    with pytest.raises(DamagedState):
        saved_state.read_state_file(path)


def test_a_later_format_is_not_taken_for_damage(tmp_path, monkeypatch):
    with monkeypatch.context() as later:
        later.setattr(saved_state, "LAUNCH_STATE_FORMAT", 99)
        saved_state.write_state_file(tmp_path / "state.bin", encode_state({}))
    with pytest.raises(NewerFormatError, match="Upgrade offbeat"):
        saved_state.read_state_file(tmp_path / "state.bin")


def save_weight(folder, value, step):
    model = {"trainable": {"x": torch.tensor([value])}, "digests": {}}
    state = {"model": model, "of step": {"step": step}, "point": [0, step, step]}
    folder.write(encode_state(state), None, True)
    folder.wait()


def test_weights_that_are_not_finite_do_not_replace_a_saved_state(tmp_path):
    folder = StateFolder(tmp_path)
    save_weight(folder, 1.0, 1)
    save_weight(folder, float("nan"), 2)
    assert folder.read(checks_sum=True)["model"]["trainable"]["x"] == 1
    assert "not finite. That of step 1 stays" in folder.failure
    save_weight(folder, 3.0, 3)
    assert (folder.failure, folder.last_save.step) == ("", 3)


@pytest.mark.parametrize(("free", "is_short"), [(100, True), (1000, False)])
def test_the_first_save_checks_the_room_for_a_second(tmp_path, monkeypatch, free, is_short):
    usage = shutil.disk_usage(tmp_path)._replace(free=free)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    save_weight(folder := StateFolder(tmp_path), 1.0, 1)
    assert ("--storage" in folder.shortage) == is_short


def test_a_cancelled_save_leaves_only_the_earlier_state(tmp_path):
    path, cancelled = tmp_path / "state.bin", threading.Event()
    saved_state.write_state_file(path, encode_state({"x": 1}), cancelled)
    cancelled.set()
    with pytest.raises(InterruptedError):
        saved_state.write_state_file(path, encode_state({"x": 2}), cancelled)
    assert [saved_state.read_state_file(one) for one in tmp_path.iterdir()] == [{"x": 1}]


@pytest.mark.soak
def test_a_tensor_may_have_more_than_4_gib():
    large = torch.zeros(1).expand(2**30 + 3)
    decoded = decode_state(encode_state([large, torch.arange(3)]))
    assert decoded[0].shape == large.shape
    assert decoded[1].tolist() == [0, 1, 2]


def test_encoding_leaves_a_tensor_resizable_and_ties_tied():
    tensor = torch.ones(2)
    StateLayout(tensor).compute_digest()
    first, second = decode_state(encode_state([tensor, tensor]))
    assert first is second
    assert tensor.resize_(100).shape == (100,)


def copy_model(source, target):
    sender, receiver = (ModelState(LoopParameters(one)) for one in (source, target))
    sender.update_frozen_digests()
    state = decode_state(encode_state(sender.read(receiver.update_frozen_digests())))
    receiver.load(state)
    return state


def test_a_model_gets_all_that_its_state_dict_has_also_through_a_wrapper():
    from recovering_script import Standardise

    source, target = (nn.Sequential(Standardise(), nn.Linear(6, 2)) for _ in range(2))
    source[0].fit(torch.randn(9, 6))
    for model, size in (source, 3), (target, 5):
        model.register_buffer("cache", torch.randn(size), persistent=False)
    copy_model(source, nn.DataParallel(target))
    torch.testing.assert_close(target.state_dict(), source.state_dict(), rtol=0, atol=0)
    assert len(target.cache) == 5


def test_only_frozen_weights_that_differ_are_sent():
    from recovering_script import make_model

    source, target = make_model("frozen", 0, 4), make_model("frozen", 1, 4)
    assert list(copy_model(source, target)["frozen"]) == ["order"]
    torch.testing.assert_close(target.state_dict(), source.state_dict(), rtol=0, atol=0)


def test_a_quantised_weight_is_copied_with_its_scales():
    class PackedWeight(nn.Parameter):
        pass

    class Quantised(nn.Linear):
        def __init__(self):
            super().__init__(2, 2)
            self.weight = PackedWeight(torch.randint(255, (9,), dtype=torch.uint8), False)
            self.weight.scales = torch.rand(3)

        def _save_to_state_dict(self, destination, prefix, keep_vars):
            super()._save_to_state_dict(destination, prefix, keep_vars)
            destination[prefix + "weight.scales"] = self.weight.scales.detach()

    source, target = Quantised(), Quantised()
    copy_model(source, target)
    assert type(target.weight) is PackedWeight
    torch.testing.assert_close(target.state_dict(), source.state_dict(), rtol=0, atol=0)


def test_a_checksum_widens_only_pieces_of_a_tensor(monkeypatch):
    weights, sizes, add_up = torch.randn(30, 7).bfloat16().T, [], torch.Tensor.sum
    expected = int(weights.view(torch.int16).sum())
    monkeypatch.setattr(parameters, "SUMMED_ENTRIES", 50)
    monkeypatch.setattr(torch.Tensor, "sum", lambda one: sizes.append(one.numel()) or add_up(one))
    assert parameters.compute_checksums([weights]) == [expected]
    assert max(sizes) == 50


def test_statistics_that_a_bad_batch_has_spoilt_are_restored():
    model = nn.BatchNorm1d(2)
    model.register_buffer("mask", torch.tensor([0, -torch.inf]))
    model(torch.randn(4, 2))
    backup, before = BufferBackup(LoopParameters(model)), model.running_mean.clone()
    backup.update()
    model(torch.full((4, 2), torch.nan))
    backup.restore()
    assert model.running_mean.equal(before)
    assert model.mask.tolist() == [0, -torch.inf]


def test_steps_draw_the_numbers_of_a_plain_loop_whatever_the_script_draws_between_them():
    def draw_in_step(randomness):
        randomness.begin_step()
        number = torch.rand(1).item()
        randomness.end_step()
        torch.rand(7)
        return number

    first, second = (StepRandomness(torch.device("cpu")) for _ in range(2))
    with torch.random.fork_rng():
        torch.manual_seed(0)
        expected = [torch.rand(1).item() for _ in range(4)]
        torch.manual_seed(0)
        numbers = [draw_in_step(first) for _ in range(3)]
        second.load(decode_state(encode_state(first.read([]))), [])
        assert [*numbers, draw_in_step(second)] == expected


def open_notes(folder, launch):
    (folder / launch).mkdir(exist_ok=True)
    return NoteFiles(folder / launch, folder)


def test_a_batch_is_fatal_after_two_crashes_and_forgotten_once_the_run_is_past_it(tmp_path):
    for launch, is_new_launch, fatal in ("1", True, set()), ("1", False, set()), ("2", True, {"x"}):
        log = CrashLog(notes := open_notes(tmp_path, launch), is_new_launch)
        assert log.fatal == fatal
        log.note_batches(["x"])
        notes.flush()
    log.note_batches([])
    assert CrashLog(notes, is_new_launch=False).fatal == {"x"}
    assert not CrashLog(open_notes(tmp_path, "3"), is_new_launch=True).fatal


def test_batches_go_on_while_the_run_folder_is_stalled(tmp_path, monkeypatch):
    def write_once_released(path, data):
        assert path.parent != tmp_path or released.wait(60)
        path.write_bytes(data)

    notes, released = open_notes(tmp_path, "scratch"), threading.Event()
    log = CrashLog(notes, is_new_launch=True)
    monkeypatch.setattr(note_files, "overwrite_file", write_once_released)
    for batch in "xyz":
        log.note_batches([batch])
    assert notes.find("batch.json").read_text() == '["z"]\n'
    assert (tmp_path / "batch.json").read_text() == "[]\n"
    released.set()
    notes.flush()
    assert (tmp_path / "batch.json").read_text() == '["z"]\n'


def supervise(scratch, attempts, code):
    """Return the exit code and the starts of a script that always ends with ``code``."""
    starts = []

    class Scripted(Supervisor):
        def _run_once(self, restarts):
            starts.append(restarts)
            write_line(scratch / ATTEMPT, attempts[restarts])
            return code

    launch = LaunchSettings(["a"], [""], [1], 0, "", 1)
    return Scripted([], launch, max_restarts=2)._run_until_done(scratch), len(starts)


@pytest.mark.parametrize(
    ("steps", "batches", "starts"),
    [([50] * 9, 10, 3), ([10, 20, 30, 40, 50, 50, 40, 90], 10, 7), (range(0, 900, 100), 1, 3)],
)
def test_restarts_count_as_failures_unless_the_script_has_trained(tmp_path, steps, batches, starts):
    attempts = [Attempt(step=step, own_batches=k * batches) for k, step in enumerate(steps, 1)]
    assert supervise(tmp_path, attempts, 1) == (1, starts)


@pytest.mark.parametrize("code", [0, 6, 130])
def test_a_launch_whose_last_save_has_failed_ends_with_a_storage_error(tmp_path, code):
    assert supervise(tmp_path, [Attempt(save_failure="the disk is full")], code) == (6, 1)


def test_an_error_of_a_signal_handler_is_the_scripts():
    def handle(*_):
        raise RuntimeError("DataLoader worker is killed")

    before = signal.signal(signal.SIGUSR1, handle)
    with pytest.raises(RuntimeError) as of_handler:
        signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)
    with pytest.raises(RuntimeError) as of_torch:
        torch.nn.functional.layer_norm(torch.ones(2), [3])
    for error in of_handler.value, of_torch.value:
        error.__traceback__ = error.__traceback__.tb_next  # as if offbeat had made the call
    assert is_raised_by_script(of_handler.value)
    assert not is_raised_by_script(of_torch.value)


def test_machines_with_one_out_get_their_own_folders_and_keep_them(tmp_path):
    def claim(index):
        names = list("abc")
        return claim_run_folder(LaunchSettings(names, [], [], index, "", 1, folder=str(tmp_path)))

    shutil.copytree(STORED / "format-1", tmp_path / "state")
    assert list(map(claim, [1, 0, 2])) == [tmp_path, tmp_path / "a", tmp_path / "c"]
    assert list(map(claim, [0, 1, 2])) == [tmp_path / "a", tmp_path, tmp_path / "c"]
    save_weight(StateFolder(tmp_path / "state"), 1.0, 99)
    assert StateFolder(tmp_path / "a/state").read(checks_sum=True)["of step"]["step"] == 20


def test_a_run_whose_steps_have_lacked_machines_resumes_at_the_step_of_its_state():
    launch = LaunchSettings(list("abc"), [], [1, 1, 1], 0, "", 1)
    ledger = Ledger(batches=3 * 112, met=134, starts={})
    member = RunMember(launch, RoundMailbox(2, ended_s=0.0), Mock(), ledger, Position("run", b""))
    assert member.run_step == 134


def change_state(state, optimizer, scheduler):
    groups, objects = optimizer.param_groups, {"scheduler": scheduler}
    setup = read_setup(groups, objects, {"scheduler": scheduler.state_dict()}, 0, is_fresh=True)
    settings = ChangedSettings(state, setup, groups, objects, {"scheduler": [0]})
    settings.apply()
    return settings.changes


@pytest.mark.parametrize(
    ("lr", "gamma", "decay", "changes"),
    [(0.01, 0.999, 0.01, 0), (0.05, 0.999, 0.01, 2), (0.01, 0.9, 0.01, 1), (0.01, 0.999, 0.3, 1)],
)
def test_a_state_without_a_setup_takes_the_scripts_changes(lr, gamma, decay, changes):
    state = StateFolder(STORED / "0.6.0/allreduce/state").read(checks_sum=True)
    optimizer = torch.optim.AdamW(nn.Linear(1, 1).parameters(), lr, weight_decay=decay)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma)
    assert len(change_state(state, optimizer, scheduler)) == changes
    (group,), saved = state["of step"]["groups"], state["of step"]["objects"]["scheduler"]
    assert (group["lr"], group["weight_decay"]) == pytest.approx((lr * gamma**20, decay))
    assert (saved["gamma"], saved["last_epoch"]) == (gamma, 20)
    assert (optimizer.param_groups[0]["lr"], scheduler.last_epoch) == (lr, 0)
