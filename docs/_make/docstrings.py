"""Docstrings as Markdown."""

import inspect
import re
from importlib import import_module


def to_markdown(docstring: str) -> str:
    """Return a docstring with its papers linked. Indented formulas are code blocks as they are."""
    lines = []
    for line in docstring.splitlines():
        if not line.startswith("    "):
            line = re.sub(r"arXiv:(\d{4}\.\d{5})", r"[arXiv:\1](https://arxiv.org/abs/\1)", line)
            line = line.replace("``", "`")
        lines.append(line)
    return "\n".join(lines)


def describe(module_name: str) -> str:
    """Return the docstring of the module ``offbeat.<module_name>``."""
    return to_markdown(inspect.getdoc(import_module(f"offbeat.{module_name}")) or "")
