"""Bring the generated parts of the docs up to date.

    python docs/_make/generate.py              # make generate: text, in seconds
    python docs/_make/generate.py --pictures   # make pictures: also runs what the pictures show

A generated part of a page stands between ``<!-- generated: SOURCE ARGUMENTS -->`` and
``<!-- end -->``, where SOURCE is a function of a module in this folder.
"""

import argparse
import difflib
import re
import shlex
import tempfile
import textwrap
from importlib import import_module
from pathlib import Path

import blocks
import methods
import pictures
from drawing import Panels, save_image, save_panels
from PIL import Image

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
IMAGES = DOCS / "images"
PART = re.compile(r"^(<!-- generated: (.*?) -->\n).*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
# Page -> the files that its code writes -> their names in docs/images.
PAGE_PICTURES = {
    "docs/howto/parameter-sweeps.md": {"accuracy.png": "paper-figure"},
    "docs/tutorials/study-topologies.md": {
        "exponential.png": "tutorial-graph",
        "topologies.png": "tutorial-topologies",
    },
}


def quote_example(path: str, start: str | None = None, end: str | None = None) -> str:
    """Return a file as a code block: all of it, or from the line ``# [start]`` to ``# [end]``."""
    text = (ROOT / path).read_text()
    if start is not None:
        text = text.split(f"# [{start}]\n")[1].split(f"# [{end}]")[0].rstrip()
    text = re.sub(r"  # noqa.*", "", text)
    language = {".py": "python", ".toml": "toml"}[Path(path).suffix]
    code = textwrap.dedent(text).strip("\n")
    return f"<!-- not run: tested as {path} -->\n```{language}\n{code}\n```"


def quote_diff(before: str, after: str) -> str:
    """Return the changes from one file to another as a code block."""
    old, new = ((ROOT / path).read_text().splitlines() for path in (before, after))
    lines = list(difflib.unified_diff(old, new, before, after, n=1, lineterm=""))
    lines = ["@@" if line.startswith("@@") else line for line in lines]  # without line numbers
    return "\n".join(["```diff", *(line.rstrip() for line in lines), "```"])


def generate_part(match: re.Match[str]) -> str:
    """Return a generated part of a page, with its markers."""
    source, *arguments = shlex.split(match[2])
    if source == "example":
        function = quote_example
    elif source == "diff":
        function = quote_diff
    else:
        module, name = source.split(".")
        function = getattr(import_module(module), name)
    return f"{match[1]}\n{function(*arguments).strip()}\n\n<!-- end -->"


def generate_pages() -> dict[Path, str]:
    """Return what each page should contain."""
    written = [path for path in DOCS.rglob("*.md") if path.parent.name != "methods"]
    written += [ROOT / "README.md", ROOT / "benchmarks" / "README.md"]
    pages = {path: PART.sub(generate_part, path.read_text()) for path in written}
    for name, text in methods.write_pages().items():
        pages[DOCS / "methods" / f"{name}.md"] = text
    return pages


def draw_pictures() -> None:
    """Draw every picture of the docs again."""
    for name, draw in pictures.PICTURES.items():
        panels: Panels = []
        draw(panels)
        save_panels(panels, IMAGES / f"{name}.png")
    methods.draw_pictures(IMAGES / "methods")
    draw_page_pictures()
    with tempfile.TemporaryDirectory() as folder:
        blocks.run_page(DOCS / "tutorials" / "emulate-stragglers.md", Path(folder))
        save_panels(pictures.draw_script_timelines(Path(folder, "runs")), IMAGES / "timeline.png")
        save_image(Image.open(Path(folder, "study.png")), IMAGES / "starter-study.png")


def draw_page_pictures() -> None:
    """Run the pages that show their own output, and keep the pictures that they write."""
    for page, names in PAGE_PICTURES.items():
        with tempfile.TemporaryDirectory() as folder:
            blocks.run_page(ROOT / page, Path(folder))
            for file, name in names.items():
                save_image(Image.open(Path(folder, file)), IMAGES / f"{name}.png")


def main() -> None:
    """Update the pages, or with ``--check`` list those that are out of date."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--pictures", action="store_true", help="also draw the pictures")
    parser.add_argument("--check", action="store_true", help="fail if a page is out of date")
    options = parser.parse_args()
    if options.pictures:
        draw_pictures()
    pages = generate_pages()
    stale = [path for path, text in pages.items() if not path.exists() or path.read_text() != text]
    obsolete = sorted(set((DOCS / "methods").glob("*.md")) - pages.keys())
    if options.check and (stale or obsolete):
        names = ", ".join(str(path.relative_to(ROOT)) for path in stale + obsolete)
        raise SystemExit(f"Out of date: {names}. Run make generate.")
    for path in stale:
        path.write_text(pages[path])
    for path in obsolete:
        path.unlink()


if __name__ == "__main__":
    main()
