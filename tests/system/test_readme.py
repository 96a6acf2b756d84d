"""The commands of the README that start processes, which CI leaves out."""

import json
import re
from pathlib import Path

import pytest
from test_docs import blocks

README = Path(__file__).parents[2] / "README.md"
MARK = "<!-- not run: tested in tests/system/test_readme.py -->\n"


def run_marked_block(folder, word):
    """Return what the marked block with this ``word`` prints, beside the README's files."""
    text = README.read_text()
    parts = re.findall(r"<!-- file: .*?\n```\n", text, re.DOTALL)
    marked = re.findall(f"{MARK}(```sh\n.*?```\n)", text, re.DOTALL)
    (command,) = (one for one in marked if word in one)
    page = folder / "page.md"
    page.write_text("\n".join([*parts, command]))
    return blocks.run_page(page, folder)


@pytest.mark.wide
def test_the_script_learns_its_weights(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    output = run_marked_block(tmp_path, "torchrun")
    assert sorted(re.findall(r"rank (\d): mean weight (\d\.\d\d)", output)) == [
        ("0", "1.00"),
        ("1", "1.00"),
    ]


@pytest.mark.soak
def test_the_core_methods_learn_on_ray(tmp_path):
    pytest.importorskip("ray")
    run_marked_block(tmp_path, "--engine ray")
    ends = [json.loads(path.read_text()) for path in tmp_path.glob("runs/*/summary.json")]
    assert len(ends) == 3
    assert min(end["accuracy"] for end in ends) > 0.85
