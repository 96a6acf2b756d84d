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


def test_outages_in_a_text_are_refused_with_the_form_that_a_file_takes(tmp_path):
    with pytest.raises(ConfigError, match="in a TOML file") as raised:
        Fleet.parse("4 outages=[[3,100,250]]")
    example = str(raised.value).partition("as ")[2].partition(", and pass")[0]
    (tmp_path / "fleet.toml").write_text(f"[fleet]\nworkers = 4\n{example}\n")
    assert len(Fleet.parse(str(tmp_path / "fleet.toml")).outages) == 1


def test_a_ring_crosses_each_machines_link_once():
    fleet = "4 1s machines=2 bandwidth=800B/s"
    result = offbeat.run("quadratic(100)", "allreduce", fleet, stop={"steps": 1})
    assert result.final["time_s"] == pytest.approx(1 + 2 * 3 / 4)
