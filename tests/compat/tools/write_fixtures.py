"""Write the compatibility fixtures of a release: its stored runs, studies and keys.

    python tests/compat/tools/write_fixtures.py NAME [REVISION] [--only RUN ...]

REVISION, by default HEAD, is exported from git and run with this Python's libraries. The result is
``tests/compat/releases/NAME``. Write it once per release and never again: it is the evidence of
what that release stored. To add runs to a release, name them with ``--only``, and give a subfolder
as NAME, such as ``89b88d35/tie-free``.
"""

import argparse
import ast
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

TOOLS = Path(__file__).resolve().parent
ROOT = TOOLS.parents[2]
RELEASES = TOOLS.parent / "releases"
DERIVED = ("picture.png", "__pycache__", ".cache", ".config")  # not worth storing


def export_release(revision, folder):
    """Lay ``revision`` out as its wheel does, and return the environment that imports it."""
    tree, site = folder / "tree", folder / "site"
    tree.mkdir(parents=True)
    archive = subprocess.run(
        ["git", "archive", revision], cwd=ROOT, capture_output=True, check=True
    )
    subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)
    settings = tomllib.loads((tree / "pyproject.toml").read_text())
    build, project = settings["tool"]["hatch"]["build"], settings["project"]
    for source, target in build["targets"]["wheel"]["sources"].items():
        shutil.copytree(tree / source, site / target)
    hook = ast.parse((tree / build["hooks"]["custom"]["path"]).read_text())
    for node in hook.body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "ROOT_FILES":
            for source, target in ast.literal_eval(node.value).items():
                shutil.copyfile(tree / source, site / target)
    metadata = site / f"offbeat-{project['version']}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: offbeat\nVersion: {project['version']}\n")
    return os.environ | {
        "PYTHONPATH": os.pathsep.join([str(site), str(ROOT / "tests" / "support")]),
        "OFFBEAT_ENTRY_POINT": project["scripts"]["offbeat"],
        "OMP_NUM_THREADS": "1",
    }


def anonymize(entry):
    """Drop derived files, and whatever tells who packed the archive."""
    if Path(entry.name).name in DERIVED:
        return None
    return entry.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def make_relocatable(stored, written_in):
    """Start stored paths with "~". The first releases expanded it, to the temporary folder."""
    for path in stored.rglob("experiment.toml"):
        path.write_text(path.read_text().replace(f'"{written_in}/', '"~/'))


def pack(stored, destination):
    with tarfile.open(destination / "stored.tar.xz", "w:xz") as archive:
        archive.add(stored, ".", filter=anonymize)


def write_fixtures(name, revision, only):
    destination = RELEASES / name
    if (destination / "stored.tar.xz").exists():
        sys.exit(f"{destination}: has fixtures, which are never replaced. Choose another NAME.")
    with tempfile.TemporaryDirectory() as temporary:
        environment = export_release(revision, Path(temporary))
        stored = Path(temporary, "stored")
        stored.mkdir()
        options = {"cwd": stored, "env": environment | {"HOME": str(stored)}, "check": True}
        subprocess.run([sys.executable, TOOLS / "stored_runs.py", *only], **options)
        destination.mkdir(parents=True, exist_ok=True)
        shutil.move(stored / "expected.json", destination / "expected.json")
        make_relocatable(stored, stored)
        pack(stored, destination)
    print(f"wrote {destination}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("name", help="of the release, such as 0.3.0")
    parser.add_argument("revision", nargs="?", default="HEAD", help="its git revision")
    parser.add_argument("--only", nargs="+", default=[], metavar="RUN", help="store only these")
    arguments = parser.parse_args()
    write_fixtures(arguments.name, arguments.revision, arguments.only)
