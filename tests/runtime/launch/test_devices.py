"""In an emulation, a script for CUDA and NCCL runs on what the computer has."""

import copy
import io
import logging
import pickle
import sys
import threading
import warnings
from importlib import import_module
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from forks import TRAINERS, run_forked
from ports import free_port
from ranks import RankPool
from safetensors.torch import load_file
from simulated_device import simulate
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from offbeat.runtime.launch.devices import map_devices

pytestmark = pytest.mark.skipif(
    torch.cuda.is_available(), reason="they need a computer without GPU"
)

EXAMPLES = Path(__file__).parents[3] / "examples" / "porting"
NOTICE = "has no CUDA GPU"


def start_nccl(rank, store):
    warnings.simplefilter("error", UserWarning)
    dist.destroy_process_group()
    map_devices(2, announces=False)
    device = torch.device("cuda", rank)
    dist.init_process_group("nccl", f"file://{store}", world_size=2, rank=rank, device_id=device)


@pytest.fixture(scope="module")
def pool():
    pool = RankPool(2)
    yield pool
    pool.close()


@pytest.fixture
def run(pool, tmp_path):
    """Return a function that runs another on two mapped ranks, and returns their results."""
    if not any(pool.run(lambda rank: torch.cuda.is_available())):
        pool.run(start_nccl, tmp_path / "store")
    return pool.run


@pytest.fixture
def run_alone():
    """Return a function that runs another in a new process, which has no mapping yet."""
    pool = RankPool(1)
    yield lambda function, *arguments: pool.run(function, *arguments)[0]
    pool.close()


def create_tensors(rank):
    ones = torch.ones(2)
    found = [ones.cuda(), ones.pin_memory(), torch.ones(2, pin_memory=True)]
    found += [torch.cuda.FloatTensor([1, 1]), ones.type("torch.cuda.FloatTensor")]
    for device in ("cuda", "cuda:1", rank, torch.device("cuda", 1), torch.device(rank)):
        found += [ones.to(device, non_blocking=True), ones.to(device=device), ones.cuda(device)]
        found += [torch.ones(2, device=device), torch.tensor([1.0, 1.0], device=device)]
        found += [torch.ones_like(ones, device=device), ones.new_ones(2, device=device)]
        found += [nn.LayerNorm(2).to(device).weight, nn.LayerNorm(2, device=device).cuda().weight]
        with torch.device(device):
            found.append(torch.ones(2))
    thread = threading.Thread(target=lambda: found.append(torch.ones(2, device="cuda")))
    thread.start()
    thread.join()
    loader = DataLoader([1.0, 1.0], 2, collate_fn=collate, num_workers=1, pin_memory=True)
    with torch.device("meta"):
        assert torch.ones(2).is_meta
    return torch.stack([*found, *loader]).detach()


def collate(samples):
    return torch.tensor(samples, device="cuda")


def test_every_way_to_a_gpu_leads_to_the_cpu(run):
    for found in run(create_tensors):
        assert_close(found, torch.ones(57, 2))


def use_classes(rank):
    class Seeded(torch.Generator):
        pass

    generator, device = torch.Generator(device="cuda").manual_seed(3), torch.device("cuda:1")
    assert isinstance(generator, torch.Generator)
    assert isinstance(Seeded().manual_seed(1), torch.Generator)
    assert not isinstance(generator, Seeded)
    assert isinstance(device, torch.device | str)
    assert pickle.loads(pickle.dumps(device)) == copy.deepcopy(device) == device
    return torch.rand(3, generator=generator, device=device)


def test_generators_and_devices_keep_their_classes(run):
    assert_close(run(use_classes)[0], torch.rand(3, generator=torch.Generator().manual_seed(3)))


def load_checkpoint(rank, data):
    locations = [None, "cuda", torch.device("cuda:1"), {"cuda:1": "cuda:0"}]
    locations.append(lambda storage, _: storage.cuda(rank))
    return [torch.load(io.BytesIO(data), map_location=one).tolist() for one in locations]


def test_a_checkpoint_of_a_gpu_loads(run):
    file = io.BytesIO()
    with simulate("cuda"):
        torch.save(torch.arange(2, device="cuda:1"), file)
    assert b"cuda:1" in file.getvalue()
    assert run(load_checkpoint, file.getvalue())[0] == [[0, 1]] * 5


def use_cuda_module(rank):
    cuda, accelerator = torch.cuda, torch.accelerator
    cuda.set_device(f"cuda:{rank}")
    with cuda.device(1 - rank):
        assert cuda.current_device() == 1 - rank
    assert accelerator.current_device_index() == rank
    assert cuda.get_device_capability() >= (8, 0)
    assert cuda.get_device_properties(rank).total_memory == cuda.mem_get_info()[1] > 0
    for make_event, stream in (cuda.Event, cuda.Stream()), (torch.Event, torch.Stream("cuda")):
        start, end = make_event(enable_timing=True), make_event(enable_timing=True)
        start.record()
        with cuda.stream(stream), cuda.nvtx.range("step"):
            stream.wait_stream(cuda.current_stream())
            torch.ones(1).record_stream(stream)
        stream.record_event(end).synchronize()
        assert start.elapsed_time(end) == -end.elapsed_time(start) > 0
    for module in cuda, accelerator:
        module.synchronize()
    cuda.empty_cache()
    cuda.reset_peak_memory_stats()
    assert cuda.max_memory_allocated() == cuda.memory_stats()["active_bytes.all.peak"] == 0
    state = torch.get_rng_state()
    cuda.manual_seed_all(rank)
    cuda.set_rng_state_all(cuda.random.get_rng_state_all())
    with torch.random.fork_rng([rank]):
        torch.rand(1, device="cuda")
    assert torch.get_rng_state().equal(state)
    return cuda.device_count(), accelerator.current_accelerator().type, cuda.get_device_name()


def test_the_script_has_a_gpu_for_each_rank(run):
    assert run(use_cuda_module) == [(2, "cuda", "CPU")] * 2


def ask_as(rank, module, file, main):
    source = "import torch; answer = torch.cuda.is_available(), torch.accelerator.device_count()"
    namespace = {"__name__": module}
    sys.modules["__main__"].__spec__ = main and type(sys.__spec__)(main, None)
    exec(compile(source, file, "exec"), namespace)
    return namespace["answer"]


@pytest.mark.parametrize(
    ("module", "folder", "main", "is_told"),
    [
        ("utils", "project", None, True),
        ("accelerate.state", "site-packages/accelerate", None, True),
        ("recipes.loop", "site-packages/recipes", "recipes.train", True),
        ("kernels.build", "site-packages/kernels", "recipes.train", False),
        ("kernels", "target", None, False),
        ("torch.optim", "source/torch", None, False),
        ("offbeat.runtime", "source/runtime", "offbeat.runtime.launch.script", False),
    ],
)
def test_only_the_script_and_its_trainers_see_the_gpus(
    run, tmp_path, module, folder, main, is_told
):
    (tmp_path / "target" / "kernels-1.0.dist-info").mkdir(parents=True)
    answer = run(ask_as, module, str(tmp_path / folder / "file.py"), main)[0]
    assert answer == ((True, 2) if is_told else (False, 0))


def make_model(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), *middle, nn.Tanh(), nn.Linear(4, 1))


def make_batch():
    return torch.randn(8, 3, generator=torch.Generator().manual_seed(1))


def train_in_mixed_precision(rank):
    model = make_model().cuda(rank)
    ddp = DistributedDataParallel(model, [rank], output_device=rank)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler()
    for factor in (1, torch.inf, 1):
        optimizer.zero_grad()
        with torch.autocast("cuda", torch.float16):
            loss = ddp(make_batch().chunk(2)[rank].cuda()).square().mean()
        scaler.scale(factor * loss).backward()
        scaler.step(optimizer)
        scaler.update()
    return model.state_dict(), scaler.get_scale()


def train_plainly(model):
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(2):
        optimizer.zero_grad()
        model(make_batch()).square().mean().backward()
        optimizer.step()
    return model.state_dict()


def test_mixed_precision_trains_in_float32_and_skips_an_overflow(run):
    for weights, scale in run(train_in_mixed_precision):
        assert_close(weights, train_plainly(make_model()))
        assert scale == 2**15


def mix_types(rank):
    model = make_model().bfloat16()
    with torch.autocast("cuda"):
        output = checkpoint(model, make_batch(), use_reentrant=False)
        with torch.autocast("cuda", enabled=False), pytest.raises(RuntimeError, match="dtype"):
            model(make_batch())
    output.sum().backward()
    with torch.autocast("cpu"):
        assert model(make_batch()).dtype == torch.bfloat16
    return output.detach()


def test_autocast_combines_operands_of_different_types(run):
    assert_close(run(mix_types)[0], make_model().bfloat16().float()(make_batch()))


def run_batch_norm(layer, rows):
    """Return the output and the input's gradient for some rows, and the state of the layer."""
    generator = torch.Generator().manual_seed(0)
    values, weights = torch.randn(2, 8, 3, 5, generator=generator)[:, rows]
    values = (values + 10).requires_grad_()
    for parameter in layer.parameters():
        nn.init.normal_(parameter, generator=generator)
    output = layer(values)
    (output * weights).sum().backward()
    gradients = [parameter.grad for parameter in layer.parameters()]
    return output.detach(), values.grad, gradients, layer.state_dict()


def synchronize_batch_norm(rank, options, split):
    layer = nn.SyncBatchNorm.convert_sync_batchnorm(nn.BatchNorm1d(3, **options))
    DistributedDataParallel(make_model(nn.SyncBatchNorm(4)), [rank])
    return run_batch_norm(layer, slice(split, None) if rank else slice(split))


@pytest.mark.parametrize(
    ("options", "split"),
    [({}, 3), ({"momentum": None}, 0), ({"affine": False, "track_running_stats": False}, 4)],
)
def test_sync_batch_norm_is_batch_norm_of_all_ranks_samples(run, options, split):
    outputs, input_gradients, gradients, states = zip(
        *run(synchronize_batch_norm, options, split), strict=True
    )
    summed = [first + second for first, second in zip(*gradients, strict=True)]
    expected = run_batch_norm(nn.BatchNorm1d(3, **options), slice(None))
    for state in states:
        found = torch.cat(outputs), torch.cat(input_gradients), summed, state
        assert_close(found, expected, rtol=1e-5, atol=2e-5)


def average(rank):
    group = dist.new_group([0, 1], backend="cpu:gloo,cuda:nccl")
    dist.barrier(device_ids=[rank])
    everywhere, at_first, part = torch.full((3, 2), 1.0 + rank, device="cuda")
    dist.all_reduce(everywhere, dist.ReduceOp.AVG, group, async_op=True).wait()
    dist.reduce_scatter_tensor(part[:1], at_first, dist.ReduceOp.AVG)
    dist.reduce(at_first, 0, op=dist.ReduceOp.AVG)
    return dist.get_backend(group), everywhere.tolist(), at_first.tolist(), part[0].item()


def test_groups_of_nccl_average_over_gloo(run):
    assert run(average)[0] == ("gloo", [1.5, 1.5], [1.5, 1.5], 1.5)


def train_sharded(rank):
    sharded = fully_shard(make_model().cuda(), mesh=init_device_mesh("cuda", (2,)))
    weights = {name: one.full_tensor() for name, one in train_plainly(sharded).items()}
    return weights, FullyShardedDataParallel(make_model(), device_id=rank)(make_batch()).detach()


def test_sharded_models_train(run):
    weights, output = run(train_sharded)[0]
    assert_close(weights, train_plainly(make_model()))
    assert_close(output, make_model()(make_batch()))


def add_positions(values: torch.Tensor, device: torch.device) -> torch.Tensor:
    return values.to(device) + torch.arange(3, device=device) + torch.ones_like(values)


def run_compiled(rank, backend):
    model = make_model()

    @torch.compile(backend=backend, fullgraph=True)
    def forward(values):
        with torch.autocast("cuda", torch.bfloat16):
            values = add_positions(values.cuda().to("cuda"), torch.device("cuda", rank))
            return model(values + torch.tensor(0.0, device="cuda"))

    @torch.compile(backend=backend)
    def forward_with_breaks(values):
        torch.cuda.synchronize()
        with torch.autocast("cuda", torch.bfloat16):
            torch._dynamo.graph_break()
            assert isinstance(values.device, torch.device)
            return model(add_positions(values, torch.device("cuda")))

    outputs = [forward(make_batch()), forward_with_breaks(make_batch())]
    with torch.compiler.set_stance("fail_on_recompile"):
        outputs += [forward(make_batch()), forward_with_breaks(make_batch())]
    sum(outputs).sum().backward()
    return torch.stack(outputs).detach()


@pytest.mark.parametrize("backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.wide)])
def test_compiled_code_is_mapped(run, backend):
    expected = make_model()(make_batch() + torch.arange(1, 4))
    assert_close(run(run_compiled, backend)[0], expected.expand(4, -1, -1))


SCRIPTED = """
import torch, typing

class Place(typing.NamedTuple):
    device: torch.device

@torch.jit._script.script  # public until torch 2.15
def count(values: torch.Tensor, place: Place, device: torch.device):
    return torch.arange(3, device=place.device).to(device) + values.new_ones(3) + torch.ones(3)
"""


def run_scripted(rank, folder):
    sys.path.append(folder)
    module, cpu = import_module("scripted"), torch.device("cpu")
    return module.count(torch.ones(1), module.Place(cpu), cpu).tolist()


def test_torchscript_compiles_the_wrapped_functions(run, tmp_path):
    (tmp_path / "scripted.py").write_text(SCRIPTED)
    assert run(run_scripted, str(tmp_path))[0] == [2, 3, 4]


def collect_notices():
    handler, notices = logging.Handler(), []
    handler.emit = lambda record: notices.append(record.getMessage())
    logging.getLogger("offbeat").addHandler(handler)
    return notices


def count_notices(rank, announces):
    notices = collect_notices()
    map_devices(2, announces)
    assert torch.cuda.is_available()
    torch.amp.GradScaler(enabled=False)
    train_plainly(DistributedDataParallel(make_model().to("cpu")))
    before = len(notices)
    torch.ones(1, device="cuda").cuda()
    return before, [NOTICE in notice for notice in notices]


@pytest.mark.parametrize("announces", [True, False])
def test_one_process_logs_one_notice_at_the_first_use(run_alone, announces):
    assert run_alone(count_notices, announces) == (0, [True] if announces else [])


def place_on_two_gpus(rank, ranks):
    notices = collect_notices()
    with simulate("cuda"):
        map_devices(ranks, announces=True)
        last = ranks - 1
        torch.cuda.set_device(last)
        tensors = [torch.ones(1, device=f"cuda:{last}"), torch.ones(1, device="cuda")]
        tensors += [torch.ones(1).to(last), torch.ones(1).cuda(torch.device("cuda", last))]
        devices = {str(tensor.device) for tensor in tensors}
        return torch.cuda.device_count(), torch.cuda.current_device(), devices, len(notices)


@pytest.mark.parametrize(("ranks", "index", "notices"), [(2, 1, 0), (3, 0, 1), (4, 1, 1)])
def test_ranks_share_too_few_gpus(run_alone, ranks, index, notices):
    assert run_alone(place_on_two_gpus, ranks) == (ranks, index, {f"cuda:{index}"}, notices)


RUNNER = """
import os, runpy, sys
from offbeat.runtime.launch.devices import map_devices
map_devices(2, os.environ["RANK"] == "0")
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
LAST_WEIGHTS = {
    "steps": "step-40.pt",
    "epochs": "epoch-6.pt",
    "accelerate": "step-48/model.safetensors",
    "trainer": "checkpoint-24/model.safetensors",
    "lightning": "step=48.ckpt",
}


def train_example(name, folder, *scripts):
    """Return the last weights of a script under torchrun, and its count of notices."""
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--master-addr=127.0.0.1", f"--master-port={free_port()}", *scripts, folder]
    done = run_forked(command, TRAINERS, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    file = folder / LAST_WEIGHTS[name]
    if file.suffix == ".safetensors":
        return load_file(file), done.stderr.count(NOTICE)
    saved = torch.load(file)
    return saved.get("model") or saved["state_dict"], done.stderr.count(NOTICE)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *[(name, "") for name in LAST_WEIGHTS],
        ("trainer", "fp16=True"),
        ("trainer", "bf16=True"),
        ("lightning", "accelerator='gpu', precision='16-mixed'"),
    ],
)
def test_an_example_ends_at_the_weights_that_it_has_on_the_cpu(
    name, options, tmp_path, monkeypatch
):
    has_trainer = name not in ("steps", "epochs")
    if has_trainer and not TRAINERS:
        pytest.skip("the trainers are not installed")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    example, runner, script = (
        EXAMPLES / f"{name}_ddp.py",
        tmp_path / "run.py",
        tmp_path / "train.py",
    )
    runner.write_text(RUNNER)
    source = example.read_text()
    if options:
        assert (
            source.count("    gradient_accumulation_steps=4,") + source.count("max_epochs=4,") == 1
        )
        source = source.replace("max_epochs=4,", f"max_epochs=4, {options},")
        source = source.replace("accumulation_steps=4,", f"accumulation_steps=4, {options},")
    script.write_text(source)
    expected, _ = train_example(name, tmp_path / "plain", example)
    found, notices = train_example(name, tmp_path / "mapped", runner, script)
    assert_close(found, expected)
    assert notices == has_trainer  # the other two never touch CUDA


def move_tensors(rank):
    model, pixels = nn.Linear(2, 1).cuda(), torch.ones(4)
    moves = [lambda x: x.cpu(), lambda x: x.to("cpu"), lambda x: x.to(torch.device("cpu"))]
    copies = [move(model.state_dict()["bias"]) for move in moves]
    before = model.bias.item()
    model.bias.data += 1
    for moved in pixels[:2].cuda(), pixels.to(rank), torch.as_tensor(pixels, device="cuda"):
        moved *= 2
    on_gpu = torch.ones(1, device="cuda")
    are_kept = [model.bias.cuda() is model.bias, on_gpu.to("cuda") is on_gpu]
    are_kept += [pixels.to(model.bias.device) is pixels, copies[0].cpu() is copies[0]]
    return [one.item() == before for one in copies], pixels.tolist(), are_kept


def test_a_move_between_the_gpu_and_the_cpu_copies(run):
    assert run(move_tensors)[0] == ([True] * 3, [1] * 4, [True] * 4)


def draw_numbers(rank):
    torch.manual_seed(0)
    torch.cuda.manual_seed(10 + rank)
    inputs = torch.ones(64, device="cuda", requires_grad=True)
    dropped = checkpoint(nn.Dropout(), inputs, use_reentrant=False)
    dropped.sum().backward()
    assert torch.equal(inputs.grad, dropped)  # the second forward pass has had the same numbers
    own = [torch.randn(3, device="cuda"), torch.rand_like(inputs), dropped.detach()]
    common = [torch.randn(3), nn.Linear(2, 2).weight.detach(), torch.randperm(9)]
    torch.manual_seed(0)
    return own, [*common, torch.randn(3, device="cuda")]


def test_a_gpus_seed_gives_each_rank_its_own_numbers_only_there(run):
    (own, common), (others_own, others_common) = run(draw_numbers)
    assert not any(map(torch.equal, own, others_own, strict=True))
    assert all(map(torch.equal, common, others_common, strict=True))
