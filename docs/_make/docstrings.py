"""Docstrings as Markdown."""

import re


def to_markdown(docstring: str) -> str:
    """Return a docstring with its papers linked. Indented formulas are code blocks as they are."""
    lines = []
    for line in docstring.splitlines():
        if not line.startswith("    "):
            line = re.sub(r"arXiv:(\d{4}\.\d{5})", r"[arXiv:\1](https://arxiv.org/abs/\1)", line)
            line = line.replace("``", "`")
        lines.append(line)
    return "\n".join(lines)
