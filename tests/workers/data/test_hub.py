"""Downloads from the Hugging Face hub: tokens, rate limits, faults and truncated data sets."""

import pandas as pd
import pytest
from mock_hub import TOKEN, serve_hub

from offbeat import ConfigError
from offbeat.core import input_rules
from offbeat.deploy import shipping
from offbeat.runtime.experiment import files
from offbeat.workers.data import load
from offbeat.workers.tasks import mlp
from offbeat.workers.tasks.lm import TEXT_FILES, read_text

SOURCE = "hf:ab/table"
SHARDS = [pd.DataFrame({"a": [k, k + 0.5], "label": [0, 1]}).to_parquet() for k in (1.0, 2.0)]


@pytest.fixture
def site(tmp_path, monkeypatch):
    with serve_hub(monkeypatch, tmp_path) as server:
        server.data["ab/table"] = {"default": {"train": SHARDS}}
        yield server


def load_values(source=SOURCE):
    return load(source, target="label")[0].ravel().tolist()


def test_the_token_opens_a_gated_data_set_and_its_absence_is_named(site, monkeypatch):
    site.gated.add("ab/table")
    with monkeypatch.context() as anonymous:
        anonymous.setattr("huggingface_hub.get_token", lambda: None)
        with pytest.raises(ConfigError, match=r"HTTP 401: it is private, gated .* set HF_TOKEN"):
            load_values()
    monkeypatch.setenv("HF_TOKEN", "hf_expired")
    with pytest.raises(ConfigError, match="HTTP 401: the token is invalid"):
        load_values()
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    assert load_values() == [1.0, 1.5, 2.0, 2.5]


def test_the_token_is_not_sent_to_another_server(site, tmp_path):
    with pytest.MonkeyPatch.context() as patch, serve_hub(patch, tmp_path) as other:
        patch.undo()
        other.data, site.address = site.data, other.address  # the list names the other server
        assert len(load_values()) == 4
    assert {token for _, token in other.requests} == {None}


@pytest.mark.parametrize("status", [429, 503])
def test_a_passing_fault_repeats_only_its_own_file(site, status):
    site.faults[4] = status, {}  # after the list, and the first file with its redirect
    assert load_values() == [1.0, 1.5, 2.0, 2.5]
    assert len(site.requests) == 6


@pytest.mark.parametrize(
    ("faults", "message"),
    [
        (dict.fromkeys(range(4, 20), (429, {})), "HTTP 429: there were too many requests"),
        ({1: (200, {})}, "did not return a list of files"),
        ({4: (200, {})}, "1.parquet is not a complete parquet file"),
    ],
)
def test_a_failed_download_caches_nothing(site, tmp_path, faults, message):
    site.faults = faults
    with pytest.raises(ConfigError, match=message):
        load_values()
    assert [*tmp_path.glob(".cache/offbeat/hf/*")] == []


@pytest.mark.parametrize("listing", [{}, {"default": {"train": []}}])
def test_an_empty_list_is_not_cached(site, listing):
    whole, site.data["ab/table"] = site.data["ab/table"], listing
    with pytest.raises(ConfigError, match=r"lists no parquet files.*try again later"):
        load_values()
    site.data["ab/table"] = whole
    assert len(load_values()) == 4


@pytest.mark.parametrize("is_listed_as_partial", [False, True])
def test_a_truncated_data_set_is_refused_at_every_use(site, is_listed_as_partial):
    if is_listed_as_partial:
        site.data["ab/table"] = {"default": {"partial-train": SHARDS}}
    else:
        site.partial.add("ab/table")
    for _ in range(2):
        with pytest.raises(ConfigError, match="only the first 5 GB") as caught:
            load_values()
    assert load_values(str(caught.value).split('"')[1]) == [1.0, 1.5, 2.0, 2.5]
    with input_rules.use(input_rules.LENIENT):  # a stored run continues
        assert len(load_values()) == 4


def test_shakespeare_is_running_text_for_lm_and_refused_by_mlp(site, tmp_path):
    with pytest.raises(ConfigError, match=r'100 GiB.*lm\("shakespeare"'):
        mlp("shakespeare")
    assert site.requests == []

    speeches = ["to be or not to be", "out, damned spot"]
    rows = [(text[k : k + 4], text[k + 4]) for text in speeches for k in range(len(text) - 4)]
    table = pd.DataFrame(rows, columns=["x", "y"])
    shards = [table[:5].to_parquet(), table[5:].to_parquet()]
    site.data["flwrlabs/shakespeare"] = {"default": {"train": shards}}
    assert read_text("shakespeare") == b"to be or not to be\nout, damned spot"
    options = files.find_file_options({"task": {"name": "lm", "data": "shakespeare"}})
    assert len(options["shakespeare"].found("shakespeare")) == 2  # so a run records their digest

    shipment = shipping.Shipment(str(tmp_path / shipping.SHIPPED))
    deployed = shipment.add("shakespeare", TEXT_FILES)
    for name, source in shipment.sources.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        source.rename(tmp_path / name)
    assert read_text(deployed) == b"to be or not to be\nout, damned spot"
