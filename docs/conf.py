"""Sphinx settings for ``make docs``. The site's source is the repository, and its pages are plain
Markdown: the menu is derived from their links, and only ``docs/api`` needs Sphinx.
"""

import re
from pathlib import Path
from typing import Any

project, author = "offbeat", "the offbeat authors"
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton"]
root_doc = "README"
include_patterns = [
    "*.md",
    "docs/**.md",
    "docs/api/*.rst",
    "benchmarks/README.md",
    "tests/system/README.md",
]
exclude_patterns = [".*", "build", "runs", "docs/_make"]
myst_heading_anchors = 3
nitpicky = True
# The annotations of attributes name types that have no page here.
nitpick_ignore_regex = [("py:class", ".*"), ("py:type", r"numpy\..*")]
napoleon_use_ivar = True  # lists "Attributes:" as fields, instead of describing them a second time

autodoc_typehints = "none"
autodoc_preserve_defaults = True
autodoc_member_order = "bysource"

html_title = "offbeat"
html_theme = "pydata_sphinx_theme"
html_static_path = ["_static"]
html_css_files = ["offbeat.css"]
html_favicon = "_static/logo.svg"
html_show_sourcelink = False
html_context = {"default_mode": "auto"}
html_theme_options = {
    "logo": {
        "text": "offbeat",
        "image_light": "_static/logo.svg",
        "image_dark": "_static/logo.svg",
    },
    "header_links_before_dropdown": 7,
    "show_toc_level": 2,
    "navbar_end": ["theme-switcher"],
    "footer_start": [],
    "footer_end": [],
    "secondary_sidebar_items": ["page-toc"],
}

# The pages whose tables are menus: a row that starts with a link to a page lists it.
MENUS = re.compile(r"README|docs/methods|docs/\w+/index")
MENU_ROW = re.compile(r"^\| \[[^]]*\]\(([^)#:]+)\.md\)", re.MULTILINE)
API_PAGES = "docs/reference/api"


def add_menu(app: Any, name: str, source: list[str]) -> None:
    """Append a hidden table of contents to a page that lists others."""
    if name == API_PAGES:
        source[0] += "\n```{toctree}\n:glob:\n:maxdepth: 1\n\n../api/*\n```\n"
    elif MENUS.fullmatch(name):
        entries = "\n".join(dict.fromkeys(MENU_ROW.findall(source[0])))
        source[0] += f"\n```{{toctree}}\n:hidden:\n\n{entries}\n```\n"


def keep_formulas_literal(
    app: Any, what: str, name: str, member: Any, options: Any, lines: list[str]
) -> None:
    """Make the indented formulas of a docstring literal blocks, and escape ``|`` elsewhere."""
    # Napoleon would read a leading "L: the largest eigenvalue" as a type and its description.
    result = ["\\"] if what in ("attribute", "property", "data") else []
    literal = False
    for line in lines:
        indented = line.startswith("    ")
        if indented and result and not result[-1] and not literal:
            if any(result):  # below a paragraph
                result += ["::", ""]
            literal = True
        literal = literal and (indented or not line)
        line = re.sub(r": (\w)\.$", r": \1\\.", line)  # "workers: n." does not start a list
        result.append(line if literal or line.startswith(">>>") else line.replace("|", "\\|"))
    lines[:] = result


def write_index(app: Any, error: Exception | None) -> None:
    """Let index.html lead to the front page."""
    redirect = '<!doctype html><meta http-equiv="refresh" content="0; url=README.html">\n'
    Path(app.outdir, "index.html").write_text(redirect)


def setup(app: Any) -> dict[str, bool]:
    """Connect the hooks above."""
    # After a build that fails early, the theme leaves a file of this name, which fails the next.
    Path(app.outdir, "_static").mkdir(parents=True, exist_ok=True)
    app.connect("source-read", add_menu)
    app.connect("autodoc-process-docstring", keep_formulas_literal, priority=1)  # before napoleon
    app.connect("build-finished", write_index)
    return {"parallel_read_safe": True}
