"""Turns what ``offbeat calibrate --hosts`` has measured on the hosts into a fleet's table."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean, median, median_low, pstdev
from typing import Any, NamedTuple

from offbeat.core.errors import ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.calibration.output import round_figure
from offbeat.runtime.calibration.rates import NCCL
from offbeat.runtime.distributed.batch_timer import ShareTime
from offbeat.runtime.distributed.peers.fleet.timed import (
    MIN_TIMED_SHARES,
    ModelOpened,
    ScriptEnded,
    ShareTimed,
    TimingEntry,
)

MIN_SHARES = 4  # with the warm-up
WARM_UP_FACTOR = 2.0  # a first share that is so much slower than the rest is still warming up
UNEVEN_FACTOR = 1.25  # of the mean time over the median, which gets a note
EQUAL_LINKS_FACTOR = 1.15
EQUAL_LATENCY_S = 0.001
ASSUMED_NCCL = 10e9  # bytes per second, about those of 16 lanes of PCIe 3

Pair = tuple[str, str]  # the sending and the receiving host
Link = tuple[float, float | None]  # the latency, and the bandwidth if it was measured


class MachineTimes(NamedTuple):
    """One machine's model and batches.

    Attributes:
        model: What it has trained.
        batch_s: The mean time of a batch, or of a micro-batch with its part of the step.
        sigma: The standard deviation of the logarithm of that time.
        batches: How many were timed.
        notes: The limits of this measurement.
    """

    model: ModelOpened
    batch_s: float
    sigma: float
    batches: int
    notes: list[str]


def summarize_machine(
    name: str, entries: Sequence[TimingEntry], kind: ScriptKind = ScriptKind.PORTED
) -> MachineTimes:
    """Return the times of the last model that a machine has trained.

    Raises:
        ConfigError: Its script has ended too soon.
    """
    models: list[ModelOpened] = []
    shares: list[ShareTime] = []
    reason = ""
    for entry in entries:
        if isinstance(entry, ModelOpened):
            models.append(entry)
            shares = []
        elif isinstance(entry, ShareTimed):
            shares.append(entry.share)
        elif isinstance(entry, ScriptEnded):
            reason = reason or entry.reason
    if len(shares) < MIN_SHARES:
        raise ConfigError(_describe_early_end(name, len(shares), reason, kind))
    timed = _drop_warm_up(shares)
    # Long gaps are evaluations and checkpoints. Those of an unchanged script also have its loader,
    # whose time varies.
    gaps_s = [share.gap_s for share in timed]
    gap_s = median_low(gaps_s) if kind.draws_own_batches else min(gaps_s)
    times_s = [(share.seconds + gap_s) / share.batches for share in timed]
    batches = sum(share.batches for share in timed)
    batch_s = sum(share.seconds + gap_s for share in timed) / batches
    # The mean of k micro-batches varies less than each, by the square root of k.
    sigma = pstdev(map(math.log, times_s)) * math.sqrt(batches / len(timed))
    notes = []
    if reason:
        notes.append(f"{name}: the script was ended after {len(shares)} steps, because {reason}")
    if len(timed) < MIN_TIMED_SHARES:
        notes.append(
            f"{name}: its time is uncertain, since the script took only {len(shares)} steps. "
            "Give it arguments for a longer run."
        )
    if fmean(times_s) > UNEVEN_FACTOR * median(times_s):
        fix = (
            " If they evaluate, do so inside optimizer.averaged()." if kind.wraps_optimizer else ""
        )
        notes.append(
            f"{name}: a few slow steps have raised its time from a median of "
            f"{1000 * median(times_s):.3g} ms.{fix}"
        )
    with_pauses_s = sum(share.seconds + share.gap_s for share in timed) / batches
    if kind.draws_own_batches and with_pauses_s > UNEVEN_FACTOR * batch_s:
        notes.append(
            f"{name}: long pauses between steps were taken for evaluations, and left out. If they "
            f"are waits for the loader, a batch takes {1000 * with_pauses_s:,.1f} ms."
        )
    if len(models) > 1:
        notes.append(f"{name}: the script has trained {len(models)} models; the last one counts.")
    return MachineTimes(models[-1], batch_s, sigma, batches, notes)


def _describe_early_end(name: str, steps: int, reason: str, kind: ScriptKind) -> str:
    option = kind.option
    if reason:
        return f"{option}: it could not be timed on {name}, because {reason}"
    if steps:
        untimed = int(kind.draws_own_batches)  # its last step, which no forward pass ends
        return (
            f"{option}: on {name} it has ended after {steps + untimed} of the "
            f"{MIN_SHARES + untimed} steps that a measurement needs. "
            "Give it arguments for a longer run, after --."
        )
    place = (
        "in the batches() or epoch() of an offbeat.DistributedOptimizer"
        if kind.wraps_optimizer
        else "of a DistributedDataParallel model"
    )
    return (
        f"{option}: on {name} it has ended without a step {place}. Give it arguments with which "
        "it trains and does not resume a finished run."
    )


def _drop_warm_up(shares: Sequence[ShareTime]) -> list[ShareTime]:
    """Return the later half, and of a script that has ended early only what follows its warm-up."""
    timed = list(shares[(len(shares) + 1) // 2 :])
    times_s = [share.seconds / share.batches for share in timed]
    limit_s = WARM_UP_FACTOR * median(times_s[len(times_s) // 2 :])
    return timed[next(index for index, time_s in enumerate(times_s) if time_s <= limit_s) :]


def build_fleet_table(
    machines: Mapping[str, MachineTimes],
    slots: Mapping[str, int],
    links: Mapping[Pair, Link],
    host_rates: Sequence[Mapping[str, float]],
) -> tuple[dict[str, Any], list[str]]:
    """Return the fleet of these ``machines``, and notes on its limits.

    Args:
        machines: By name, in the order of their ranks.
        slots: How many of them each host has, in the same order.
        links: Those between all different hosts.
        host_rates: The rates of each host. A fleet has one table, which gets the lowest of each.

    Raises:
        ConfigError: The machines have different models.
    """
    sizes = {name: machine.model.parameters for name, machine in machines.items()}
    if len(set(sizes.values())) > 1:
        listed = ", ".join(f"{size:,} on {name}" for name, size in sizes.items())
        raise ConfigError(
            f"the script's trainable parameters differ between the machines ({listed}). Build "
            "the same model on all."
        )
    keys = dict.fromkeys(key for rates in host_rates for key in rates)
    rates = {key: round_figure(min(own[key] for own in host_rates if key in own)) for key in keys}
    nccl = rates.pop(NCCL, None)
    devices = {machine.model.device for machine in machines.values()}
    uses_nccl = devices == {"cuda"}
    local_bandwidth = (nccl or ASSUMED_NCCL) if uses_nccl else rates["gloo"]
    means = [round_figure(machine.batch_s) for machine in machines.values()]
    sigmas = [round(machine.sigma, 3) for machine in machines.values()]
    fleet = {
        "workers": len(machines),
        "speeds": f"calibrated(mean={means}, sigma={sigmas})",
        "parameters": max(sizes.values()),
        **describe_links(slots, links, local_bandwidth),
        "rates": rates,
    }
    notes = [note for machine in machines.values() for note in machine.notes]
    if unmeasured := sum(bandwidth is None for _, bandwidth in links.values()):
        notes.append(
            f"{unmeasured} of the {len(links)} bandwidths were not measured, and are estimated "
            "from the other links of their hosts."
        )
    if uses_nccl and nccl is None and max(slots.values()) > 1:
        notes.append(
            "NCCL could not be measured between the GPUs of one host, and is assumed to send "
            f"{ASSUMED_NCCL / 1e9:g} GB/s there."
        )
    if uses_nccl and links:
        notes.append(
            "Each link between hosts was measured with one TCP stream. NCCL may be much faster, "
            "as over InfiniBand. To time DDP itself, run offbeat advise with --hosts."
        )
    if frozen := max(machine.model.frozen for machine in machines.values()):
        trained = max(sizes.values())
        notes.append(
            f"{frozen:,} parameters were frozen in the timed steps, and the fleet has only the "
            f"other {trained:,}. If a later stage trains them, give the script arguments that "
            "begin with that stage, since its batches and its transfers take longer."
        )
    fleet["device"] = "cpu" if "cpu" in devices else min(devices)
    if len(devices) > 1:
        listed = ", ".join(f"{one.model.device} on {name}" for name, one in machines.items())
        notes.append(f"The devices differ ({listed}). All get the rates of {fleet['device']}.")
    return fleet, notes


def describe_links(
    slots: Mapping[str, int], links: Mapping[Pair, Link], local_bandwidth: float
) -> dict[str, Any]:
    """Return the keys of a fleet for these links.

    Equal links are two numbers, so that the fleet can be given more workers. Otherwise each host is
    a region, whose machines share its link and reach each other at the ``local_bandwidth``.
    """
    if not links:
        return {"bandwidth": local_bandwidth}
    latencies = {pair: round_figure(latency_s) for pair, (latency_s, _) in links.items()}
    rates = _complete_bandwidths(links)
    fastest_s, slowest_s = min(latencies.values()), max(latencies.values())
    has_equal_delays = slowest_s <= EQUAL_LINKS_FACTOR * fastest_s + EQUAL_LATENCY_S
    has_equal_rates = max(rates.values()) <= EQUAL_LINKS_FACTOR * min(rates.values())
    if has_equal_delays and has_equal_rates and max(slots.values()) == 1:
        return {
            "latency_s": round_figure(median(latencies.values())),
            "bandwidth": round_figure(median(rates.values())),
        }
    regions, shared, first = {}, {}, 0
    for host, count in slots.items():
        region = f"on-{host}"  # a host may be called "server", which a region must not
        regions[region] = f"{first}..{first + count - 1}"
        sent = max(rate for (sender, _), rate in rates.items() if sender == host)
        received = max(rate for (_, receiver), rate in rates.items() if receiver == host)
        shared[region] = [sent, received]
        first += count
    table = {
        "name": "direct",
        "latency_s": [[latencies.get((a, b), 0.0) for b in slots] for a in slots],
        "bandwidth": [[rates.get((a, b), local_bandwidth) for b in slots] for a in slots],
        "server": next(iter(regions)),
        "regions": regions,
        "shared": shared,
    }
    return {"links": table}


def _complete_bandwidths(links: Mapping[Pair, Link]) -> dict[Pair, float]:
    """Give an unmeasured link the lower of the median rates of its sender and its receiver."""
    sent: dict[str, list[float]] = {}
    received: dict[str, list[float]] = {}
    for (sender, receiver), (_, bandwidth) in links.items():
        if bandwidth is not None:
            sent.setdefault(sender, []).append(bandwidth)
            received.setdefault(receiver, []).append(bandwidth)
    rates = {}
    for (sender, receiver), (_, bandwidth) in links.items():
        if bandwidth is None:
            bandwidth = min(median(sent[sender]), median(received[receiver]))
        rates[sender, receiver] = round_figure(bandwidth)
    return rates
