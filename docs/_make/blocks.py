"""Run the code blocks of a page in order, as a reader would, in an empty folder.

Python blocks share one namespace. A comment on the line before a block changes what is done:

    <!-- file: NAME -->     the block is saved under that name
    <!-- not run: WHY -->   it needs what a test cannot provide
    <!-- output: checked -->  a test compares its lines with what the page prints
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

BLOCK = re.compile(r"^(?:<!-- ([a-z ]+): (.*) -->\n)?```(\w+)\n((?:.*\n)*?)```$", re.MULTILINE)
TIMEOUT_S = 900


class Block(NamedTuple):
    """A fenced block, with the comment before it."""

    directive: str
    argument: str
    language: str
    text: str


def find_blocks(page: Path) -> Iterator[Block]:
    """Yield the blocks of a page that are run or saved."""
    for match in BLOCK.findall(page.read_text()):
        block = Block(*match)
        if block.directive == "file" or (
            not block.directive and block.language in ("python", "sh")
        ):
            yield block


def build_script(page: Path, with_commands: bool) -> str:
    """Return one Python script that does what the page's blocks do."""
    parts = ["import pathlib, subprocess"]
    for block in find_blocks(page):
        if block.directive == "file":
            parts.append(f"pathlib.Path({block.argument!r}).write_text({block.text!r})")
        elif block.language == "python":
            parts.append(block.text)
        elif with_commands:
            parts.append(f"subprocess.run(['bash', '-ec', {block.text!r}], check=True)")
    return "\n".join(parts)


def run_page(page: Path, folder: Path, with_commands: bool = True) -> str:
    """Run a page in ``folder`` and return what it printed.

    Raises:
        RuntimeError: A block failed.
    """
    script = folder / "page.py"
    script.write_text(build_script(page, with_commands))
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        [sys.executable, "-u", script.name],
        cwd=folder,
        env=os.environ | {"PATH": path, "MPLBACKEND": "Agg"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
    )
    if done.returncode:
        raise RuntimeError(f"{page} failed:\n{done.stdout}")
    return done.stdout
