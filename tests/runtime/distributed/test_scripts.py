"""What real training scripts do between their steps, compared with DDP or a plain loop."""

import copy
import gc
import pickle
import random
import time
import weakref
from contextlib import nullcontext, suppress
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import METHODS, N, Trainer, flatten, make_problem, save_and_load
from script_loops import DILOCO, PlainDiLoCo, assert_same, compute_loss, make_model, train, wrap
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint

import offbeat
from offbeat.runtime.distributed.steppers import gradients

# -- Any sequence of events --------------------------------------------------------------------

EVENTS = ["stage", "load", "freeze", "unfreeze", "skip", "empty", "swap", "save", "resume"]
MISTAKES = ["load on one rank", "skip on one rank"]


class Script:
    """A training script on two ranks, with DDP or with offbeat's allreduce."""

    def __init__(self, group, uses_ddp):
        self.group = group
        self.uses_ddp = uses_ddp
        self.is_second = dist.get_rank(group) == 1
        self.model = make_model()
        self.stage()
        self.save()

    def stage(self):
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        if self.uses_ddp:
            self.rewrap()
        else:
            self.forward = self.model
            self.optimizer = wrap(self.model, "allreduce", self.optimizer, group=self.group)

    def rewrap(self):
        self.forward = None  # its hooks must go first
        self.forward = DDP(self.model, process_group=self.group)

    def step(self, is_empty=False, skips=False):
        self.optimizer.zero_grad()
        if self.uses_ddp or not is_empty:  # DDP would hang without a backward pass
            (compute_loss(self.forward) * (not is_empty)).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
        if not skips:
            self.optimizer.step()

    def load(self):
        self.model.load_state_dict(make_model(7).state_dict())

    def freeze(self, is_frozen=True):
        self.model[0].requires_grad_(not is_frozen)
        if self.uses_ddp:
            self.rewrap()

    def unfreeze(self):
        self.freeze(False)

    def skip(self):
        self.step(skips=True)

    def empty(self):
        self.step(is_empty=self.is_second)

    def swap(self):
        own = copy.deepcopy(self.model.state_dict())
        self.load()
        with nullcontext() if self.uses_ddp else self.optimizer.averaged():
            if self.is_second:
                compute_loss(self.model).backward()
        self.model.load_state_dict(own)

    def save(self):
        self.saved = save_and_load([self.model.state_dict(), self.optimizer.state_dict()])

    def resume(self):
        weights, state = copy.deepcopy(self.saved)
        self.model = make_model(3)
        self.stage()
        self.model.load_state_dict(weights)
        self.optimizer.load_state_dict(state)

    def play(self, events):
        for event in events:
            if event == "skip on one rank":
                self.step(skips=self.is_second)
            elif event != "load on one rank" or self.is_second:
                getattr(self, event.split()[0])()
            self.step()
        if not self.uses_ddp:
            self.optimizer.close()
        return self.model


def play_sequences(rank, seeds):
    """Return the refusal of each sequence, or None if it equals DDP. Each pair has its own."""
    pair, _ = dist.new_subgroups(2)
    refusals = []
    for seed in seeds[rank // 2 :: 2]:
        events = random.Random(seed).choices(8 * EVENTS + MISTAKES, k=8)
        try:
            found = Script(pair, uses_ddp=False).play(events)
        except offbeat.ConfigError as error:
            is_unshared = "was frozen when" in str(error)  # which DDP would not average either
            refusals.append(str(error))
            assert is_unshared or set(events) & set(MISTAKES), (seed, events, refusals[-1])
        else:
            assert_same(found, Script(pair, uses_ddp=True).play(events), f"{seed}: {events}")
            refusals.append(None)
    return refusals


@pytest.mark.each(2)
@pytest.mark.parametrize("seeds", [range(6), range(6, 126)])
def test_any_sequence_of_events_equals_ddp_or_is_refused_on_both_ranks(seeds, pool):
    accepted = 0
    for start in range(0, len(seeds), 20):  # the pool's limit for a hang applies to each call
        refusals = pool.run(play_sequences, seeds[start : start + 20])
        assert refusals[::2] == refusals[1::2]
        accepted += (refusals[0] + refusals[2]).count(None)
    assert accepted > len(seeds) / 2


# -- Who owns the model ------------------------------------------------------------------------


def change_stages(rank):
    right, model = make_model(), make_model()
    for one in (right, model):
        one[0].requires_grad_(False)
    reference = PlainDiLoCo(right)
    train(right, [reference], 5)
    reference.average()
    right.requires_grad_(True)
    train(DDP(right), [torch.optim.AdamW(right.parameters(), lr=0.01)], 3)

    old = wrap(model)
    train(model, [old], 5)
    model.requires_grad_(True)
    with wrap(model, "allreduce") as optimizer:
        old.close()  # which must not touch the new one
        train(model, [optimizer], 3)
        assert b"offbeat." not in pickle.dumps(model)
        with pytest.raises(offbeat.ConfigError, match="taken over"):
            old.step()
    assert_same(model, right)
    for one in (right, model):  # it is a plain model again
        train(one, [torch.optim.SGD(one.parameters(), lr=0.1)], rank)
    assert_same(model, right)


def test_a_new_stage_starts_from_the_mean_and_close_frees_the_model(pool):
    pool.run(change_stages)


def start_stage_from_first_rank(rank):
    model = make_model()
    train(model, [wrap(model)], 4)
    if rank == 0:
        model.load_state_dict(make_model(7).state_dict())
    replica = weakref.ref(wrap(model)._replica)
    assert_same(model, make_model(7))
    dist.barrier()
    del model
    for _ in range(20):  # the thread that watches for stalls may be looking at it
        gc.collect()
        time.sleep(0.5 if replica() else 0)
        if replica() is None:
            break
    assert replica() is None


@pytest.mark.wide
def test_a_new_stage_takes_what_only_rank_0_has_loaded(pool):
    pool.run(start_stage_from_first_rank)


def make_optimizers(model):
    matrices, others = ([p for p in model.parameters() if p.ndim == ndim] for ndim in (2, 1))
    return [torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(others, lr=0.01)]


def use_two_optimizers(rank):
    for method, exchanges in ((DILOCO, 3), ("allreduce", 9)):
        right, model = make_model(), make_model()
        if method == DILOCO:
            train(right, [PlainDiLoCo(right, make_optimizers(right))], 9)
        else:
            train(DDP(right), make_optimizers(right), 9)
        optimizers = [wrap(model, method, one) for one in make_optimizers(model)]
        train(model, optimizers, 4)
        states = save_and_load([one.state_dict() for one in optimizers])
        model = copy.deepcopy(model)
        optimizers = [wrap(model, method, one) for one in make_optimizers(model)]
        for optimizer, state in zip(optimizers, states, strict=True):
            optimizer.load_state_dict(state)
        train(model, optimizers, 5)
        assert_same(model, right)
        assert optimizers[0].bytes_sent == exchanges * 2 * (N - 1) / N * flatten(model).nbytes


@pytest.mark.wide
def test_two_optimisers_share_their_communication_and_resume(pool):
    pool.run(use_two_optimizers)


def add_second_layers(rank):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = make_model()
    earlier = DDP(model)
    with wrap(model) as optimizer:
        train(model, [optimizer], 1)
        for wrapper in (earlier, DDP(nn.Sequential(model))):
            with pytest.raises(offbeat.ConfigError, match="DistributedDataParallel"):
                compute_loss(wrapper)
        model[2] = nn.Linear(6, 2).double()
        with pytest.raises(offbeat.ConfigError, match="added or replaced"):
            optimizer.step()
    compute_loss(earlier)
    right, model = make_model(), make_model()
    sharded = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)
    with pytest.raises(offbeat.ConfigError, match="ZeroRedundancyOptimizer communicates"):
        wrap(model, DILOCO, sharded)
    train(model, [wrap(model, "allreduce", sharded)], 3)
    train(DDP(right), [torch.optim.AdamW(right.parameters(), lr=0.01)], 3)
    assert_same(model, right)


@pytest.mark.wide
def test_a_second_layer_of_communication_is_refused(pool):
    pool.run(add_second_layers)


def average_teacher(rank):
    for is_frozen in (True, False):
        right, student = make_model(), make_model()
        teachers = [make_model().requires_grad_(not is_frozen) for _ in range(2)]
        reference = PlainDiLoCo(right)
        inner = torch.optim.AdamW(student.parameters(), lr=0.01)
        optimizer = wrap(nn.ModuleList([student, teachers[1]]), DILOCO, inner)
        for model, one, teacher in zip(
            (right, student), (reference, optimizer), teachers, strict=True
        ):
            for _ in range(8):
                train(model, [one], 1)
                for average, p in zip(teacher.parameters(), model.parameters(), strict=True):
                    average.data.lerp_(p.data, 0.1)
        own = copy.deepcopy(teachers[1])
        PlainDiLoCo(teachers[0]).average()
        with optimizer.averaged():
            assert_same(*teachers)
        assert_same(teachers[1], own)
        assert_same(student, right)


@pytest.mark.wide
def test_a_teacher_is_averaged_and_gets_no_momentum(pool):
    pool.run(average_teacher)


# -- Ranks that do different things ------------------------------------------------------------


def fail(gradient):
    raise RuntimeError("out of memory")


def miss_backward_passes(rank):
    right, model = make_model(), make_model()
    wrapper, plain = DDP(right), torch.optim.AdamW(right.parameters(), lr=0.01)
    optimizer = wrap(model, "allreduce")
    for step in range(4):
        right.zero_grad()
        model.zero_grad()
        (compute_loss(wrapper) * (rank != step) * (1 + step % 2)).backward()
        for _ in range(1 + step % 2):  # accumulated without no_sync
            loss = compute_loss(model)
            if rank == step:
                loss.register_hook(fail)
            with suppress(RuntimeError) if rank == step else nullcontext():
                loss.backward()
        for one, stepped in ((right, plain), (model, optimizer)):
            nn.utils.clip_grad_norm_(one.parameters(), 0.1)
            stepped.step()
    assert_same(model, right)


@pytest.mark.wide
def test_a_rank_whose_backward_pass_fails_takes_the_clipped_gradient(pool):
    pool.run(miss_backward_passes)


def checkpoint_reentrantly(rank):
    def run(uses_offbeat):
        torch.manual_seed(0)
        blocks = nn.ModuleList(nn.Linear(5, 5) for _ in range(4)).double()
        optimizer = torch.optim.SGD(blocks.parameters(), lr=0.1)
        optimizer = wrap(blocks, "allreduce", optimizer) if uses_offbeat else optimizer
        for step in range(3):
            x = make_problem()[1][rank].requires_grad_()
            for block in (blocks[3], *blocks):  # one is shared, and each rank drops another
                if block is not blocks[(rank + step) % 3]:
                    x = checkpoint(block, x, use_reentrant=True)
            optimizer.zero_grad()
            x.square().mean().backward()
            for p in () if uses_offbeat else blocks.parameters():
                p.grad = torch.zeros_like(p) if p.grad is None else p.grad / N
                dist.all_reduce(p.grad)
            nn.utils.clip_grad_norm_(blocks.parameters(), 0.1)
            optimizer.step()
        return blocks, optimizer

    with patch.object(gradients, "BUCKET_BYTES", 200):
        model, optimizer = run(True)
    assert_same(model, run(False)[0])
    assert optimizer.bytes_sent == 3 * 2 * (N - 1) / N * flatten(model).nbytes


@pytest.mark.wide
def test_reentrant_checkpointing_needs_one_all_reduce_per_step(pool):
    pool.run(checkpoint_reentrantly)


def accumulate_around_an_evaluation(rank):
    right, model = make_model(), make_model()
    wrapper, plain = DDP(right), torch.optim.SGD(right.parameters(), lr=0.1)
    optimizer = wrap(model, "allreduce", torch.optim.SGD(model.parameters(), lr=0.1))
    for part in range(3):
        for one in (wrapper, model):
            one.require_backward_grad_sync = part == 2
            compute_loss(one).backward()
        with optimizer.averaged():
            if rank == 0:
                compute_loss(model).backward()
    plain.step()
    optimizer.step()
    assert_same(model, right)
    assert optimizer.bytes_sent == 2 * (N - 1) / N * flatten(model).nbytes


@pytest.mark.wide
def test_ddps_sync_flag_holds_and_an_evaluation_leaves_the_gradients(pool):
    pool.run(accumulate_around_an_evaluation)


def drift_apart(rank):
    model = make_model()
    inner = torch.optim.SGD(model.parameters(), lr=0.1 if rank else 0.09)
    with pytest.raises(offbeat.ConfigError, match="weights differ between ranks"):
        train(model, [wrap(model, "allreduce", inner)], 50)


@pytest.mark.wide
def test_models_that_drift_apart_are_an_error(pool):
    pool.run(drift_apart)


# -- What DDP users have -----------------------------------------------------------------------


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, _, self.last = make_model().float()
        self.first.bfloat16()

    def forward(self, x):
        return self.last(self.first(x.bfloat16()).float()).double()


def mix_precisions(rank):
    pair, _ = dist.new_subgroups(2)  # whose sum has only one order
    right, model = Mixed(), Mixed()
    train(DDP(right, process_group=pair), [torch.optim.AdamW(right.parameters(), lr=0.01)], 4)
    train(model, [wrap(model, "allreduce", group=pair)], 4)
    assert_same(model, right)
    for method in (DILOCO, "diloco(allreduce=ring, compressor=identity)"):
        right, model = Mixed(), Mixed()
        train(right, [PlainDiLoCo(right)], 12)
        train(model, [wrap(model, method)], 12)
        np.testing.assert_allclose(flatten(model), flatten(right), atol=1e-5)
    # Each of these steps is too small for bfloat16, so only a state in float32 sums them.
    model = nn.ParameterList([torch.ones(3, dtype=torch.bfloat16)])
    optimizer = offbeat.DistributedOptimizer(model, None, "dsgd(lr=0.0009765625)", "ring")
    for _ in range(16):
        model[0].grad = torch.ones_like(model[0])
        optimizer.step()
    assert model[0].tolist() == [1 - 1 / 64] * 3


@pytest.mark.wide
def test_mixed_parameters_train_with_a_state_in_float32(pool):
    pool.run(mix_precisions)


def call_own_methods(rank):
    class WithModes(torch.optim.SGD):
        def eval(self):
            self.mode = "eval"

        def state_dict(self):
            return {"mode": self.mode}

        def load_state_dict(self, state):
            self.loaded = state

    model = make_model()
    optimizer = wrap(model, DILOCO, WithModes(model.parameters(), lr=0.1))
    optimizer.eval()
    assert optimizer.mode == optimizer.optimizer.mode == "eval"
    assert not hasattr(optimizer, "train")
    optimizer.load_state_dict(save_and_load(optimizer.state_dict()))
    assert optimizer.loaded == {"mode": "eval"}


@pytest.mark.wide
def test_the_optimisers_own_methods_and_state_layout_are_kept(pool):
    pool.run(call_own_methods)


# -- Changes from outside a step ---------------------------------------------------------------


def edit_in_mid_round(rank, method, edit):
    right, model = make_model(), make_model()
    reference, optimizer = PlainDiLoCo(right), wrap(model, method)
    for one, stepped in ((right, reference), (model, optimizer)):
        train(one, [stepped], 7)
        if edit == "freeze":
            one[0].requires_grad_(False)
        elif edit == "load":
            one[0].load_state_dict(make_model(7)[0].state_dict())
        elif edit == "shrink":  # to other values on each rank
            for p in one[0].parameters():
                p.data.mul_(0.5)
    if edit == "swap":
        own = copy.deepcopy(model.state_dict())
        model.load_state_dict(make_model(7).state_dict())
        with optimizer.averaged():
            assert_same(model, make_model(7))
        model.load_state_dict(own)
    elif edit == "round":  # as when a schedule-free optimiser returns from eval()
        for p in (*model.parameters(), *right.parameters()):
            p.data.mul_(1 + 1e-6)
    elif edit != "clamp":
        reference.restart(right[0].parameters())
    for one, stepped in ((right, reference), (model, optimizer)):
        bounds = [(p.detach() - 0.02, p.detach() + 0.02) for p in one.parameters()]
        for _ in range(8):
            train(one, [stepped], 1)
            for p, (low, high) in zip(one.parameters(), bounds, strict=True):
                if edit == "clamp":
                    p.data.clamp_(low, high)
    assert_same(model, right)


@pytest.mark.each(12)
@pytest.mark.parametrize("edit", ["shrink", "load", "freeze", "swap", "round", "clamp"])
@pytest.mark.parametrize("method", [DILOCO, "diloco(allreduce=ring, compressor=identity)"])
def test_an_edit_restarts_the_outer_momentum_unless_it_is_part_of_a_step(method, edit, pool):
    pool.run(edit_in_mid_round, method, edit)


def load_late(rank, name):
    graph = None if "allreduce" in str(METHODS[name][0]) else "ring"
    right = Trainer(rank, name, graph)
    late = Trainer(rank, name, graph)
    late.model.load_state_dict(make_model(7).state_dict())
    late.optimizer.close()
    late.optimizer._reopen()
    late.model.load_state_dict(make_model().state_dict())
    right.run(7)
    late.run(7)
    assert_same(late.model, right.model)


@pytest.mark.wide
@pytest.mark.parametrize("name", [name for name in METHODS if name != "adom-plus"])
def test_weights_loaded_before_the_first_step_are_the_start(name, pool):
    pool.run(load_late, name)


def load_in_mid_run(rank, name):
    right, late = (Trainer(rank, name, "ring") for _ in range(2))
    late.run(4)
    late.model.load_state_dict(make_model().state_dict())
    late.optimizer.state.clear()
    right.run(4)
    late.run(4)
    assert_same(late.model, right.model)


@pytest.mark.wide
@pytest.mark.parametrize("name", ["relaysgd", "exact-diffusion", "dsgt, overlapped", "custom"])
def test_a_method_that_cannot_follow_loaded_weights_starts_again_from_them(name, pool):
    pool.run(load_in_mid_run, name)


def load_and_freeze(rank, method, wraps):
    model = make_model()
    inner = torch.optim.AdamW(model.parameters(), lr=0.01) if wraps else None
    optimizer = offbeat.DistributedOptimizer(model, inner, method, "ring", local_steps=1 + wraps)

    def train_epoch():
        for _ in optimizer.epoch(range(12)):
            train(model, [optimizer], 1)
        with optimizer.averaged():
            return copy.deepcopy(model)

    before = train_epoch()
    model[0].requires_grad_(False)
    assert_same(train_epoch()[0], before[0])
    model.load_state_dict(make_model(7).state_dict())
    optimizer.param_groups[0]["lr"] = 0.0
    assert_same(train_epoch(), make_model(7))


@pytest.mark.wide
@pytest.mark.parametrize("method", ["async-diloco", "slowmo(period=2)", "noloco", "choco", "motef"])
def test_frozen_and_loaded_weights_stay_as_they_are(method, pool):
    pool.run(load_and_freeze, method, method != "motef")


def skip_step(rank, name, graph, skipped):
    trainers = [Trainer(rank, name, graph) for _ in range(2)]
    for trainer in trainers:
        for step in range(6):
            trainer.optimizer.zero_grad()
            if (rank, step) != (1, skipped):
                for p in trainer.model.parameters():  # constant, so that a delay does not show
                    p.grad = torch.full_like(p, rank + 1.0)
            if (rank, step) != (1, skipped) or trainer is trainers[0]:
                trainer.optimizer.param_groups[0]["weight_decay"] = 0.0
                trainer.optimizer.step()
            total = torch.ones(1)
            dist.all_reduce(total)
            assert total == N
    np.testing.assert_allclose(*(trainer.read_mean() for trainer in trainers), atol=1e-12)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("name", "graph", "skipped"),
    [("dsgd", "ring", 0), ("dsgd", "ring", 5), ("motef", "ring", 2), ("local-sgd", None, 1)],
)
def test_a_skipped_step_before_a_collective_is_a_step_of_zero(name, graph, skipped, pool):
    pool.run(skip_step, name, graph, skipped)
