"""The transport keeps NCCL's rules, in a group that enforces them and on real GPUs."""

import time
from contextlib import contextmanager, nullcontext

import numpy as np
import pytest
import torch
import torch.distributed as dist
from devices import GPU, count_transfers, select_shared_gpu
from gossip_ranks import METHODS, TABLE, N, Trainer, train
from ranks import RankPool
from strict_group import Violation, open_strict_group, simulate_cuda
from torch import nn
from transfers import Transfers, add_to

import offbeat
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.gossip.node.formulas import SLICE_SIZE

pytestmark = pytest.mark.wide

STEPS = 7


def post(group, rank, sent, received, tag=0):
    """Start an exchange between the ranks 0 and 1, or 2 and 3."""
    pairs = (dist.isend, sent), (dist.irecv, received)
    operations = [dist.P2POp(call, tensor, rank ^ 1, group, tag) for call, tensor in pairs]
    (request,) = dist.batch_isend_irecv(operations)
    return request


def break_rule(rank, rule):
    sent, received = torch.ones(4), torch.zeros(4)
    is_on_device = rule in ("host tensor", "other device")
    with (
        simulate_cuda() if is_on_device else nullcontext(),
        open_strict_group("cuda" if is_on_device else "cpu", timeout_s=3) as group,
    ):
        if rule == "first call" and rank > 1:
            return None
        try:
            match rule:
                case "tag":
                    post(group, rank, sent, received, tag=1)
                case "count" | "dtype":
                    received = torch.zeros(5) if rule == "count" else received.double()
                    post(group, rank, sent, received).wait()
                case "separate batches":
                    request = dist.isend(sent, rank ^ 1, group)
                    dist.irecv(received, rank ^ 1, group)
                    request.wait()
                case "order":
                    calls = [
                        lambda: post(group, rank, sent, received),
                        lambda: dist.all_reduce(total, group=group, async_op=True),
                    ]
                    total = torch.ones(1)
                    [call() for call in calls[:: 1 if rank % 2 else -1]][0].wait()  # noqa: RUF015
                case "collective":
                    dist.all_reduce(torch.ones(rank + 1), group=group)
                case "first call" | "host tensor":
                    post(group, rank, sent, received).wait()
                case "other device":
                    dist.all_reduce(sent.to("cuda:1"), group=group)
                case "two groups":
                    other = dist.new_group(backend=dist.get_backend(group))
                    post(group, rank, sent, received)
                    dist.all_reduce(torch.ones(1), group=other)
                case "held":
                    with group.holding_back():
                        request = post(group, rank, sent, received)
                        assert not request.is_completed()
                        request.wait()
                case "strides":
                    post(group, rank, sent[::2], received[::2])
                case "freed":
                    post(group, rank, torch.ones(4), received).wait()
                case "changed":
                    request = post(group, rank, sent, received)
                    sent += 1
                    request.wait()
        except Violation as error:
            return str(error)
    return "nothing"


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        ("tag", "ignores tags"),
        ("count", "transfer of 5 torch.float32"),
        ("dtype", "transfer of 4 torch.float64"),
        ("collective", "different operations: allreduce"),
        ("host tensor", "a tensor is on cpu"),
        ("other device", "not the current device"),
        ("two groups", "another group has work in flight"),
        ("held", "held back"),
        ("strides", "not contiguous"),
        ("freed", "freed before wait"),
        ("changed", "changed before wait"),
        pytest.param("separate batches", "deadlock", marks=pytest.mark.wide),
        pytest.param("order", "deadlock", marks=pytest.mark.wide),
        pytest.param("first call", "deadlock", marks=pytest.mark.wide),
    ],
)
def test_the_strict_group_catches_a_broken_rule(rule, message, pool):
    for text in pool.run(break_rule, rule)[:2]:
        assert message in text


def read_early(rank):
    first, second = torch.zeros(2), torch.zeros(2)
    sent = torch.full((2,), float(rank)), torch.full((2,), 10.0 + rank)
    with open_strict_group() as group:
        requests = post(group, rank, sent[0], first), post(group, rank, sent[1], second)
        requests[1].wait()
        assert first.isnan().all()
        requests[0].wait()
    return first[0].item(), second[0].item()


def test_the_strict_group_delivers_in_posting_order_and_only_on_wait(pool):
    assert pool.run(read_early) == [(rank ^ 1, 10 + (rank ^ 1)) for rank in range(N)]


def gather_objects(rank):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        dist.gather_object(bytes(10_000), None if rank else [None] * N, 0, group)
        return device.peak_bytes


def test_the_strict_group_puts_all_pickles_on_the_device(pool):
    first, *others = pool.run(gather_objects)
    assert first > N * 10_000 > max(others)


def wait_for_late_rank(rank):
    with simulate_cuda(), open_strict_group("cuda") as group:
        total = torch.ones(1, device="cuda")
        time.sleep(0.5 if rank else 0)
        request = dist.all_reduce(total, group=group, async_op=True)
        times = [time.monotonic()]
        for call in (request.wait, total.item):
            call()
            times.append(time.monotonic())
    return np.diff(times)


def test_the_strict_group_stops_the_host_at_its_next_read_and_not_in_wait(pool):
    in_wait, in_read = pool.run(wait_for_late_rank)[0]
    assert in_wait < in_read


def make_item(sender, k):
    """Return an item that changes its kind and size from round to round."""
    kind, size = np.random.default_rng([sender, k]).integers([0, 1], [4, 4])
    return [None, bytes([k]) * 40**size, bytes([k]) * (900 + size), np.full(size, k + 0.5)][kind]


def exchange_items(rank):
    receivers, senders = [(rank + 1) % N, (rank + 2) % N], [(rank - 1) % N, (rank - 2) % N]
    with open_strict_group() as group:
        transport = Transport(group, torch.device("cpu"), torch.float64)
        for k in range(0, 40, 2):
            exchanges = [
                transport.post(key, {j: [make_item(rank, k + key)] for j in receivers}, senders, 1)
                for key in (0, 1)
            ]
            for key, exchange in enumerate(exchanges):
                for j, (item,) in transport.finish(exchange).items():
                    found = item.numpy() if torch.is_tensor(item) else item
                    np.testing.assert_equal(found, make_item(j, k + key))
        return group.batch_count


@pytest.mark.wide
def test_items_of_unpredictable_sizes_arrive(pool):
    assert min(pool.run(exchange_items)) > 40  # some needed a second batch


def train_strictly(rank, name, graph, kind):
    """Return the results of a run that resumes in a strict group, and of one on plain gloo."""
    steps = STEPS * METHODS[name][2]
    with simulate_cuda() if kind == "cuda" else nullcontext():
        device = "cuda:1" if kind == "cuda" else "cpu"  # which is not the current one
        with open_strict_group(kind) as group:
            found = train(rank, name, graph, steps, save_after=4, group=group, device=device)
    return found, train(rank, name, graph, steps)


def assert_same_results(results):
    for found, expected in results:
        np.testing.assert_allclose(found[:2], expected[:2], rtol=0, atol=1e-10, equal_nan=False)
        assert found[2] == expected[2]


@pytest.mark.cover("graph kind")
@pytest.mark.each(37)
@pytest.mark.parametrize("kind", ["cuda", "cpu"])
@pytest.mark.parametrize(("name", "graph"), TABLE)
def test_a_method_keeps_the_rules(name, graph, kind, pool):
    assert_same_results(pool.run(train_strictly, name, graph, kind))


def idle_strictly(rank, name):
    with simulate_cuda(), open_strict_group("cuda") as group:
        found = Trainer(rank, name, "ring", group, "cuda:1")
        found.run(3 + rank)
        mean = found.read_mean()
    expected = Trainer(rank, name, "ring")
    expected.run(3 + rank)
    return mean, expected.read_mean()


@pytest.mark.wide
@pytest.mark.parametrize("name", ["motef", "dsgd, overlapped", "slowmo"])
def test_ranks_with_unequal_batches_keep_the_rules(name, pool):
    for found, expected in pool.run(idle_strictly, name):
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10, equal_nan=False)


def measure_steps(rank, name, size, device, group=None, count=count_transfers):
    """Return the transfers of four steps of a larger model, its size, the bytes sent, and it."""
    method, wraps, local_steps = METHODS[name]
    method = method.replace("topk(0.25)", "topk(0.01)") if isinstance(method, str) else method
    torch.manual_seed(0)
    model = nn.Linear(size, 1, bias=False).to(device)
    inputs = torch.randn(4, size)[rank : rank + 1].to(device)
    inner = torch.optim.SGD(model.parameters(), lr=0.01) if wraps else None
    graph = None if name in ("allreduce", "diloco") else "ring"
    optimizer = offbeat.DistributedOptimizer(
        model, inner, method, graph, local_steps=local_steps, group=group
    )

    def run(steps):
        for _ in range(steps):
            optimizer.zero_grad()
            model(inputs).sum().backward()
            optimizer.step()

    run(3)
    before = optimizer.bytes_sent
    with count() as moved:
        run(4)
    sent = optimizer.bytes_sent - before
    with optimizer.averaged():
        mean = model.weight.detach().cpu().numpy().copy()
    return moved.bytes_to_host, moved.bytes_to_device, sent, mean


def measure_on_simulated_device(rank, name):
    @contextmanager
    def count():
        moved = Transfers()
        device.bytes_to_host = device.bytes_to_device = 0
        yield moved
        add_to(moved, device)

    with simulate_cuda() as device, open_strict_group("cuda") as group:
        return measure_steps(rank, name, 50_000, "cuda:1", group, count)


def assert_few_transfers(name, results):
    for to_host, to_device, sent, _ in results:
        assert sent > 10_000
        # Bytes are encoded and decoded on the host. A 32-bit index takes 64 bits on the device.
        limit = 4 * sent if name in ("motef", "choco") else 1000
        assert to_host < limit / 2
        assert to_device < limit


MEASURED = ["dsgd, overlapped", "motef", "dsgd", "dsgt", "choco", "allreduce", "diloco", "slowmo"]


@pytest.mark.each(4)
@pytest.mark.parametrize("name", MEASURED)
def test_only_compressed_bytes_cross_to_the_host(name, pool):
    assert_few_transfers(name, pool.run(measure_on_simulated_device, name))


def compute_in_slices(rank, name):
    with open_strict_group() as group:
        found = measure_steps(rank, name, 2 * SLICE_SIZE, "cpu", group)
    return found[-1], measure_steps(rank, name, 2 * SLICE_SIZE, "cpu")[-1]


@pytest.mark.wide
@pytest.mark.parametrize("name", ["dsgd, overlapped", "dsgt, overlapped", "motef", "noloco"])
def test_arithmetic_in_slices_leaves_the_messages_in_flight_unchanged(name, pool):
    for found, expected in pool.run(compute_in_slices, name):
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6, equal_nan=False)


def use_gloo_for_a_device(rank, name, graph):
    with simulate_cuda():
        found = train(rank, name, graph, STEPS, save_after=4, device="cuda:1")
    return found, train(rank, name, graph, STEPS)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("name", "graph"), [("motef", "ring"), ("slowmo", "ring"), ("allreduce", None)]
)
def test_gloo_carries_a_model_on_a_device(name, graph, pool):
    assert_same_results(pool.run(use_gloo_for_a_device, name, graph))


# -- Real NCCL, with four ranks that may share GPUs -----------------------------------------------


@pytest.fixture(scope="module")
def gpu_pool():
    ranks = RankPool(N)
    yield ranks
    ranks.close()


def run_on_nccl(rank, function, *arguments, **options):
    device = select_shared_gpu(rank, N)
    group = dist.new_group(backend="nccl")
    result = function(rank, *arguments, device=device, group=group, **options)
    dist.destroy_process_group(group)  # with messages in flight
    return result


def train_on_nccl(rank, name, graph):
    steps = STEPS * METHODS[name][2]
    found = run_on_nccl(rank, train, name, graph, steps, save_after=4)
    return found, train(rank, name, graph, steps)


@pytest.mark.gpu
@GPU
@pytest.mark.parametrize(("name", "graph"), TABLE)
def test_a_method_on_nccl_equals_that_on_gloo(name, graph, gpu_pool):
    assert_same_results(gpu_pool.run(train_on_nccl, name, graph))


@pytest.mark.gpu
@GPU
@pytest.mark.parametrize("name", MEASURED)
def test_on_nccl_only_compressed_bytes_cross_to_the_host(name, gpu_pool):
    assert_few_transfers(name, gpu_pool.run(run_on_nccl, measure_steps, name, 50_000))
