"""A fleet as people type it: with units, machines, several groups and repeated keys."""

import pytest

import offbeat
from offbeat import ConfigError, Fleet
from offbeat.runtime.experiment.components import fleet_table, make_fleet


@pytest.mark.parametrize(
    "text", ["1Gbit/s", "1 Gbps", "1gbit", "1Gb/s", "1000mbps", "125MB/s", "125 MBps", "1.25E8"]
)
def test_a_bandwidth_is_read_in_bytes_per_second(text):
    fleet = Fleet.parse(f"4 bandwidth={text} latency_s=20 ms jitter_s=50us")
    assert (fleet.bandwidth, fleet.latency_s, fleet.jitter_s) == (1.25e8, 0.02, 5e-5)


@pytest.mark.parametrize(
    "text", ["bandwidth=100mb/s", "bandwidth=1G", "bandwidth=20ms", "latency_s=1.2.3", "machines=3"]
)
def test_an_ambiguous_or_impossible_value_is_refused_by_name(text):
    with pytest.raises(ConfigError, match=text.partition("=")[0]):
        Fleet.parse(f"4 {text}")


@pytest.mark.parametrize("text", ["50ms", "1s..50ms", "[1, 50ms]", "lognormal(0, mean=50ms)"])
def test_speeds_take_units(text):
    assert Fleet.parse(f"2 {text}").law().clock(2, 0).finish(1, 0, 0.0) == 0.05


def test_links_take_units():
    typed = Fleet.parse("2 links=direct(latency_s=[1ms, 2ms], shared={'server': 8Mbit/s})")
    plain = Fleet.parse("2 links=direct(latency_s=[0.001, 0.002], shared={'server': 1e6})")
    stored = make_fleet(fleet_table(typed))
    assert stored.links.route(0, 1) == plain.links.route(0, 1)
    assert stored.links.capacity == plain.links.capacity


@pytest.mark.parametrize("text", ["2x2 stragglers=2x4", "2x2+2x4", "2x2, 2x4"])
def test_every_group_of_stragglers_counts(text):
    fleet = make_fleet(fleet_table(Fleet.parse(f"6 stragglers={text}")))
    assert fleet.factors().tolist() == [1, 1, 2, 2, 4, 4]
    with pytest.raises(ConfigError, match="4 of 3 workers"):
        Fleet.parse(f"3 stragglers={text}")


@pytest.mark.parametrize(
    ("text", "key"), [("4 loss=0.1 loss=0", "loss"), ("4 2 speeds=3", "speeds")]
)
def test_another_repeated_key_gets_a_warning(text, key, caplog):
    Fleet.parse(text)
    assert f"sets {key} twice" in caplog.text


@pytest.mark.parametrize(
    ("text", "toml"),
    [
        ("rates={}", "rates = {}"),
        ("rates={gloo=1GB/s, host_pass=2e9}", "rates = {gloo = 1e9, host_pass = 2e9}"),
        ('rates={ gloo = "8Gbit/s" }', "rates = {gloo = 1e9}"),
        ("costs={methods={motef={step_s=0.04}}}", "costs.methods.motef.step_s = 0.04"),
        ("outages=[]", ""),
        (
            "outages=[{worker=3, from_s=100, to_s=250}, {worker=0, from_s=5}]",
            "outages = [{worker = 3, from_s = 100, to_s = 250}, {worker = 0, from_s = 5}]",
        ),
        ("links={name='direct', latency_s=20ms}", 'links = "direct(latency_s=20ms)"'),
    ],
)
def test_a_text_takes_the_tables_of_a_file(text, toml, tmp_path):
    (tmp_path / "fleet.toml").write_text(f'[fleet]\nworkers = 4\nstragglers = "1x2"\n{toml}')
    given, stored = Fleet.parse(f"4 {text} stragglers=1x2"), Fleet.parse(f"{tmp_path}/fleet.toml")
    assert (given.rates, given.costs, given.outages) == (stored.rates, stored.costs, stored.outages)
    assert str(given) == str(stored)


def test_rates_in_a_text_replace_single_values_of_a_file(tmp_path):
    (tmp_path / "fleet.toml").write_text("[fleet]\nrates = {gloo = 1, zeromq = 2}")
    rates = Fleet.parse(f"{tmp_path}/fleet.toml rates={{gloo=3}}").rates
    assert (rates.gloo, rates.zeromq) == (3, 2)


@pytest.mark.parametrize(
    "pair",
    ["outages=[[3,100,250]]", "outages=2", "outages={}", "rates=true", "rates={gloo", "costs="],
)
def test_an_unreadable_table_in_a_text_is_refused_with_an_example(pair):
    with pytest.raises(ConfigError, match=rf"Write it as in {pair.partition('=')[0]}=\[?{{"):
        Fleet.parse(f"4 {pair}")


def test_a_ring_crosses_each_machines_link_once():
    fleet = "4 1s machines=2 bandwidth=800B/s"
    result = offbeat.run("quadratic(100)", "allreduce", fleet, stop={"steps": 1})
    assert result.final["time_s"] == pytest.approx(1 + 2 * 3 / 4)
