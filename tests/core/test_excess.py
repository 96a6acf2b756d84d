"""Short texts that describe something huge are refused before it is built."""

import json
from pathlib import Path

import pytest

from offbeat import ConfigError, Fleet
from offbeat.core.toml_files import load_toml, parse_toml
from offbeat.deploy.remote.host_lists import read_host_list
from offbeat.runtime.experiment.overrides import apply_override
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.data import load

LEVELS = 15_000
KEY = ".".join("a" * LEVELS)
LISTS = "[" * 20 * LEVELS + "]" * 20 * LEVELS  # more than the C stack holds
SLURM = "JobID|NodeList|Start|End|State\n"
JOB = "1|{}|2026-01-01|2026-01-02|COMPLETED\n"
RATE = {"__name__": "offbeat_worker_jobs_per_second", "worker": "a"}
RATES = json.dumps({"data": {"result": [{"metric": RATE, "values": [[0, "1e9"], [9, "1"]]}]}})


def save(text, name="file"):
    Path(name).write_text(text)
    return name


READERS = {
    "toml": lambda text: load_toml(Path(save(text))),
    "override": lambda text: apply_override({}, text),
    "fleet": Fleet.parse,
    "trace": lambda text: Fleet.parse(f"trace:{save(text)}"),
    "graph": lambda text: TOPOLOGIES.parse(f"file:{save(text)}"),
    "leaf": lambda text: load(save(text, "data.json")),
    "hosts": lambda text: read_host_list(save(text)),
}
CASES = [
    ("toml", f"{KEY} = 1", "32 levels"),
    ("toml", f"[{KEY}]", "32 levels"),
    ("toml", "'#' . " * LEVELS + "a = 1", "32 levels"),
    ("toml", f'a = """\n"""""\n{KEY} = 1\nb = ""', "32 levels"),
    ("override", f"task={{{KEY} = 1}}", "task: .* 32 levels"),
    ("fleet", f"4 rates={{{KEY} = 1}}", "fleet.rates: .* 32 levels"),
    ("fleet", "4 " + "(" * LEVELS + " a=1" * LEVELS, "levels of nesting"),
    ("fleet", "100000000 machines=50000000", "limit of 1,024"),
    ("fleet", "4 attackers=0..3 attack=sign-flip", "List them"),
    ("trace", LISTS, "levels of nesting"),
    ("trace", SLURM + JOB.format("n[1-9999999]"), "at most 200000"),
    ("trace", SLURM + JOB.format("n[1-99999]," * 9), "limit of 200,000"),
    ("trace", SLURM + JOB.format("n[1-99999]") * 200, "limit of 10,000,000"),
    ("trace", RATES, "more than 10,000,000 jobs"),
    ("graph", f'{{"nodes": {LISTS}}}', "Stack overflow"),
    ("graph", "500000\n0 1\n", "nodes without an edge"),
    ("leaf", f'{{"other": {LISTS}}}', "Stack overflow"),
    ("hosts", "n" + "[1-2]" * LEVELS, "at most 4096"),
    ("hosts", "n[1-4000]," * LEVELS, "limit of 4,096"),
    ("hosts", "".join(f"n{at}-[1-4000]\n" for at in range(LEVELS)), "line 2: .* limit of 4,096"),
]


@pytest.mark.parametrize(("kind", "text", "cause"), CASES, ids=[case[0] for case in CASES])
def test_excess_is_refused(kind, text, cause, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match=cause):
        READERS[kind](text)


def test_dots_in_texts_and_comments_are_no_nesting():
    text = f'a = \'{KEY}\' # {KEY}\nb = """\n{KEY}"""\nc = [{"0.5, " * 99}]'
    assert parse_toml(text) == {"a": KEY, "b": KEY, "c": [0.5] * 99}
