"""--algorithm, --topology and --balance of offbeat launch replace a script's arguments."""

import pytest
import torch

from offbeat.algorithms.gossip import async_allreduce
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.peers.fleet.emulated_costs import estimate_work_costs
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.overrides import apply_launch_options
from offbeat.runtime.distributed.settings import MethodArguments, Options, make_setup
from offbeat.runtime.launch.method_options import check_method_options
from offbeat.workers.fleet.fleet import Fleet

DILOCO = MethodArguments("async-diloco", None, Options(local_steps=4, offload=True, fragments=2))
GOSSIP = MethodArguments("motef-auto", "ring", Options(balance="micro-batches"))


@pytest.fixture
def launch(monkeypatch):
    def set_up(script, has_optimizer=True, **options):
        settings = LaunchSettings(["a"], [""], [1], 0, "", 1, **options)
        monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
        used, notes, dropped = apply_launch_options(settings, script, 4, has_optimizer)
        model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))
        setup = make_setup(model, torch.optim.AdamW(model.parameters()), *used, 4)
        return setup._replace(dropped_settings=dropped), " ".join(notes)

    return set_up


@pytest.mark.parametrize(
    ("algorithm", "local_steps", "is_balanced"),
    [
        ("ddp", (1, 1), False),
        ("allreduce(compressor=int4)", (1, 1), True),
        ("async-allreduce", (1, 1), True),
        ("shuffled-auto", (1, 1), True),
        ("delayed-nesterov-auto", (4, 8), False),
        ("delayed-nesterov-auto(correct_drift=true)", (4, 8), True),
        ("diloco(allreduce=ring)", (4, 1), False),
        ("motef-auto", (1, 1), True),
        ("motef-pairs", (1, 1), True),
        ("dsgd", (4, 1), True),
    ],
)
def test_a_new_method_keeps_only_the_settings_that_it_can_use(
    algorithm, local_steps, is_balanced, launch
):
    first, first_notes = launch(DILOCO, algorithm=algorithm)
    second, notes = launch(GOSSIP, algorithm=algorithm)
    assert (first.local_steps, second.local_steps) == local_steps
    assert ("cannot use local_steps=4" in first_notes) == (local_steps[0] == 1)
    assert second.is_balanced == is_balanced == ("cannot use balance" not in notes)
    assert ("given topology" in notes) == (algorithm not in ("motef-auto", "dsgd"))
    assert second.is_ddp == (algorithm == "ddp")
    assert f"--algorithm {algorithm} replaces the script's algorithm='motef-auto'" in notes


@pytest.mark.parametrize(
    "algorithm", ["ddp", "async-allreduce", "shuffled-auto", "async-diloco", "motef-pairs"]
)
@pytest.mark.parametrize(
    ("given", "options"),
    [
        ("async-allreduce(max_grad_norm=0.5)", Options()),
        ({"name": "async-allreduce", "max_grad_norm": 0.5}, Options()),
        (async_allreduce(max_grad_norm=0.5), Options()),
        ("shuffled-auto", Options(max_grad_norm=0.5)),
    ],
)
def test_a_new_method_keeps_the_clipping(given, options, algorithm, launch):
    setup, notes = launch(MethodArguments(given, None, options), algorithm=algorithm)
    assert (setup.max_grad_norm, setup.dropped_settings) == (0.5, [])
    assert "keeps the script's max_grad_norm=0.5" in notes


@pytest.mark.parametrize(
    ("script", "options", "dropped"),
    [
        (DILOCO, {"algorithm": "ddp"}, ["local_steps=4", "fragments=2", "offload=True"]),
        (GOSSIP, {"algorithm": "ddp"}, ["balance='micro-batches'", "topology='ring'"]),
        (GOSSIP, {"algorithm": "motef-auto", "balance": "none"}, ["balance='micro-batches'"]),
        ("allreduce", {"algorithm": "ddp", "balance": "micro-batches"}, []),
        (DILOCO, {"local_steps": 8}, ["local_steps=4"]),
        ("motef-tuned", {"algorithm": "ddp"}, []),
        ("async-allreduce(overlap=false)", {"algorithm": "ddp"}, []),
        (
            "async-allreduce(weights=equal, compressor=int8, overlap=true)",
            {"algorithm": "async-allreduce(compressor=int4, overlap=true)"},
            ["weights='equal'", "compressor='int8'"],
        ),
        ("async-diloco(compressor=int4)", {"algorithm": "allreduce(compressor=int4)"}, []),
        (
            "async-allreduce(max_grad_norm=1)",
            {"algorithm": "async-allreduce(max_grad_norm=2)"},
            ["max_grad_norm=1.0"],
        ),
    ],
)
def test_every_setting_that_is_dropped_is_listed(script, options, dropped, launch):
    script = MethodArguments(script, None, Options()) if isinstance(script, str) else script
    assert launch(script, **options)[0].dropped_settings == dropped


def test_the_graph_and_the_balance_can_be_replaced_alone(launch):
    setup, _ = launch(GOSSIP, topology="star", balance="none")
    assert setup.settings["topology"].startswith("star")
    assert not setup.is_balanced


def test_what_would_be_lost_in_silence_is_refused(launch):
    with pytest.raises(ConfigError, match="at most one partner"):
        launch(GOSSIP, algorithm="motef-pairs", topology="ring")
    with pytest.raises(ConfigError, match="learning rate would be replaced"):
        launch(GOSSIP, has_optimizer=False, algorithm="dsgd")


@pytest.mark.parametrize(
    ("key", "value", "hint"),
    [
        ("algorithm", "motef-pair", "motef-pairs"),
        ("topology", "rnig", "ring"),
        ("balance", "on", "none"),
    ],
)
def test_a_misspelt_option_is_refused_before_the_script_starts(key, value, hint):
    with pytest.raises(ConfigError, match=hint):
        check_method_options({key: value})


def test_the_local_steps_can_be_replaced(launch):
    assert launch(DILOCO, local_steps=16)[0].local_steps == 16
    assert launch(GOSSIP, algorithm="async-diloco", local_steps=16)[0].local_steps == 16
    setup, notes = launch(DILOCO, algorithm="allreduce", local_steps=16)
    assert (setup.local_steps, "cannot use local_steps=16" in notes) == (1, True)
    with pytest.raises(ConfigError, match="local_steps must be a whole number"):
        check_method_options({"local_steps": "2.5"})


@pytest.mark.parametrize(("device", "rate"), [(None, 1e6), ("cpu", 1e6), ("cuda", 1e8)])
def test_a_script_is_charged_the_rates_of_the_fleets_device(device, rate, launch):
    setup, _ = launch(GOSSIP, algorithm="ddp")
    fleet = Fleet(rates={"host_pass": 1e6, "gpu_pass": 1e8}, parameters=1000, device=device)
    assert estimate_work_costs(fleet, setup).share_s == pytest.approx(4 * 1000 / rate)


@pytest.mark.parametrize(("device", "thread_s"), [("cpu", 0), ("cuda", 0.3 * 4 * 3 / 4)])
def test_buckets_move_the_hosts_work_beside_a_gpu_and_lose_none(device, thread_s, launch):
    setup, _ = launch(GOSSIP, algorithm="allreduce(compressor=rotated2)")
    fleet = Fleet(rates={"host_rotate": 1e3}, parameters=1000, device=device)
    whole, costs = estimate_work_costs(fleet, setup), estimate_work_costs(fleet, setup, buckets=4)
    assert costs.thread_s == pytest.approx(thread_s)
    assert costs.share_s + costs.update_s + costs.thread_s == pytest.approx(whole.share_s)
