"""The manual is current, its links lead somewhere, and its commands and code run."""

import ast
import importlib.util
import json
import re
import runpy
import shlex
import subprocess
import sys
from functools import cache
from pathlib import Path

import matplotlib
import pytest
import typer

from offbeat.core.catalog import find_modules
from offbeat.extend import ALGORITHMS, COMPRESSORS, INNERS, PROBES, TASKS, WORK
from offbeat.runtime.cli import commands, start
from offbeat.workers.data.partition import PARTITIONS
from offbeat.workers.feedback import FEEDBACK

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
METHOD_PAGES = sorted(DOCS.glob("methods/*.md"))
PAGES = sorted(
    {*ROOT.glob("*.md"), *DOCS.rglob("*.md")}
    | {ROOT / folder / "README.md" for folder in ("benchmarks", "deploy", "tests/system")}
)
EXAMPLES = sorted([*ROOT.glob("examples/**/*.py"), *ROOT.glob("examples/**/*.toml")])

MAX_TYPED_FIGURES = 5  # a table with fewer decimal numbers may list defaults

FENCED = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
INLINE_CODE = re.compile(r"`([^`]+)`")
# The target of [text](target), or of a definition "[name]: target".
LINK = re.compile(r"(?:\]\(|^\[[^]]+\]: )([^)\s]+)", re.MULTILINE)
EXAMPLE_COMMAND = re.compile(r"^(?:#\s+|    )((?:offbeat|python) .*)$", re.MULTILINE)
REPOSITORY_PATH = re.compile(
    r"(?:algorithms|benchmarks|core|deploy|docs|examples|runtime|tests|topologies|workers)/[\w./-]*"
)


def load_blocks_module():
    spec = importlib.util.spec_from_file_location("docs_blocks", DOCS / "_make" / "blocks.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


blocks = load_blocks_module()
CLASSIFIER_PAGE = DOCS / "howto" / "fine-tune.md"  # it downloads a model
RUNNABLE_PAGES = [
    page
    for page in PAGES
    if page not in (*METHOD_PAGES, CLASSIFIER_PAGE) and any(blocks.find_blocks(page))
]


def relative(path):
    return str(path.relative_to(ROOT))


def read_prose(page):
    return FENCED.sub("", page.read_text())


# -- Pages and links -------------------------------------------------------------------------------


def test_generated_pages_are_up_to_date():
    # A new process, because other tests register methods of their own.
    command = [sys.executable, str(DOCS / "_make" / "generate.py"), "--check"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr


def find_typed_tables(text):
    """Return the headings of the tables of measurements that are not generated."""
    text = re.sub(r"<!-- generated: .*?<!-- end -->", "", FENCED.sub("", text), flags=re.DOTALL)
    tables = re.findall(r"^(\|.*)\n((?:\|.*\n)+)", text, re.MULTILINE)
    figure = re.compile(r"(?<=\| )\**\d[\d,]*\.\d+\**(?: ?[%a-zA-Z]{1,2}| [(±].*?)? \|")
    return [heading for heading, rows in tables if len(figure.findall(rows)) >= MAX_TYPED_FIGURES]


def test_tables_of_measurements_are_generated():
    table = "| Method | Speed |\n|---|---|\n" + "| ddp | 1.25 (0.9) |\n" * MAX_TYPED_FIGURES
    assert find_typed_tables(table) == ["| Method | Speed |"]
    assert find_typed_tables(f"<!-- generated: x -->\n{table}<!-- end -->") == []
    pages = [page for page in PAGES if page.name != "upgrading.md"]  # it lists changed defaults
    found = [(relative(page), one) for page in pages for one in find_typed_tables(page.read_text())]
    assert found == []


def test_the_version_is_that_of_the_changelogs_first_entry(monkeypatch, capsys):
    newest = re.search(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[1]
    monkeypatch.setattr(sys, "argv", ["offbeat", "--version"])
    start.main()
    assert capsys.readouterr().out == f"offbeat {newest}\n"
    assert f'\nversion = "{newest}"\n' in (ROOT / "pyproject.toml").read_text()
    assert f"\nversion: {newest}\n" in (ROOT / "CITATION.cff").read_text()


@cache
def find_anchors(page):
    """Return the anchors that a repository browser gives the page's headings."""
    headings = re.findall(r"^#+ (.*)$", read_prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def find_links(page):
    """Yield the link, its target file and its anchor, for each link within the repository."""
    for link in LINK.findall(INLINE_CODE.sub("code", read_prose(page))):
        if not link.startswith(("http://", "https://")):
            path, _, anchor = link.partition("#")
            yield link, (page.parent / path).resolve() if path else page, anchor


def find_dead_links(page):
    return [
        link
        for link, target, anchor in find_links(page)
        if not target.is_file() or (anchor and anchor not in find_anchors(target))
    ]


def test_links_lead_to_existing_files_and_headings():
    assert sum(len(list(find_links(page))) for page in PAGES) > 300
    assert [(relative(page), link) for page in PAGES for link in find_dead_links(page)] == []


def test_dead_links_are_detected(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("# A `title`?\n[a](#a-title) [`b`](#other) ![c](none.png) [d](page.md)\n")
    assert find_dead_links(page) == ["#other", "none.png"]


def test_every_page_and_picture_is_reachable_from_the_readme():
    reached = set()
    pending = [ROOT / "README.md"]
    while pending:
        path = pending.pop()
        if path not in reached and path.suffix == ".md":
            pending += [target for _, target, _ in find_links(path)]
        reached.add(path)
    expected = {*DOCS.rglob("*.md"), *DOCS.rglob("*.png")}
    assert sorted(map(relative, expected - reached)) == []


def test_every_page_is_in_a_menu_of_the_site():
    """`make docs` fails otherwise, and CI does not run it."""
    settings = runpy.run_path(str(DOCS / "conf.py"))
    listed = {
        (page.parent / f"{name}.md").resolve()
        for page in PAGES
        if settings["MENUS"].fullmatch(relative(page.with_suffix("")))
        for name in settings["MENU_ROW"].findall(page.read_text())
    }
    assert sorted(map(relative, set(DOCS.rglob("*.md")) - listed)) == []


def test_pages_need_no_sphinx():
    directive = re.compile(r"```\{|\{(class|func|ref|doc|meth)\}`")
    assert [relative(page) for page in PAGES if directive.search(page.read_text())] == []


def test_repository_paths_in_pages_exist():
    missing = [
        (relative(page), path)
        for page in PAGES
        for code in INLINE_CODE.findall(read_prose(page))
        for path in code.split()
        if REPOSITORY_PATH.fullmatch(path) and "NAME" not in path and not (ROOT / path).exists()
    ]
    assert missing == []


def test_the_table_of_papers_names_registered_parts():
    text = (DOCS / "papers.md").read_text()
    rows = [line for line in text.splitlines() if line.startswith("| ") and "**" not in line][1:]
    named = {name for row in rows for name in re.findall(r"`([a-z\d_-]+)`", row.split(" | ")[1])}
    parts = {*ALGORITHMS, *COMPRESSORS, *FEEDBACK, *INNERS, *PARTITIONS, *PROBES, *TASKS, *WORK}
    studies = {path.stem for path in (ROOT / "examples" / "studies").glob("*.toml")}
    assert len(rows) == 46
    assert named - parts - studies == {"cohort", "chances", "compressor", "manifold"}


# -- Commands and code, without running them -------------------------------------------------------


def find_commands(path):
    """Yield the words of each command in a page, or in the header of an example."""
    text = re.sub(r"\\+\n", " ", path.read_text())
    if path.suffix == ".md":
        scripts = [code for language, code in FENCED.findall(text) if language == "sh"]
        inline = [code.replace("\n", " ") for code in INLINE_CODE.findall(FENCED.sub("", text))]
        lines = "\n".join(scripts + inline).splitlines()
    else:
        lines = EXAMPLE_COMMAND.findall(text)
    for line in lines:
        if line.startswith(("offbeat ", "python ", "make ")):
            yield shlex.split(line, comments=True)


@cache
def get_root_command():
    return typer.main.get_command(commands.app)


def find_command_error(words):
    """Return what is wrong with a command's name or flags, or None."""
    program, *arguments = words[: words.index("--")] if "--" in words else words  # then a script's
    flags = {word for word in arguments if word.startswith("--")}
    if program == "make":
        targets = re.findall(r"^(\w+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
        return None if arguments[0] in targets else "unknown target"
    if program == "python":
        if not REPOSITORY_PATH.fullmatch(arguments[0]):
            return None
        script = ROOT / arguments[0]
        return None if script.exists() else "no such script"
    command = get_root_command()
    while hasattr(command, "commands") and arguments and arguments[0].islower():
        if arguments[0].startswith("--"):
            break
        if arguments[0] not in command.commands:
            return f"unknown command {arguments[0]}"
        command = command.commands[arguments.pop(0)]
    if hasattr(command, "commands") and arguments and arguments[0].isupper():
        return None  # a placeholder, as in "offbeat deploy RECIPE"
    known = {"--help", "--"}
    for parameter in command.params:
        known.update(parameter.opts, parameter.secondary_opts)
    return f"unknown flags {sorted(flags - known)}" if flags - known else None


def test_commands_in_pages_and_examples_exist():
    found = [(path, words) for path in PAGES + EXAMPLES for words in find_commands(path)]
    errors = [
        (relative(path), shlex.join(words), find_command_error(words)) for path, words in found
    ]
    assert len(found) > 200
    assert [error for error in errors if error[2]] == []


@pytest.mark.parametrize(
    "line",
    ["offbeat runn x.toml", "offbeat run --algoritm pure", "python benchmarks/no.py", "make no"],
)
def test_wrong_commands_are_detected(line):
    assert find_command_error(line.split())


def test_python_blocks_are_valid_syntax():
    for page in PAGES:
        for language, code in FENCED.findall(page.read_text()):
            if language == "python":
                assert ast.parse(code, relative(page)).body, f"empty block in {relative(page)}"


# -- Running them ----------------------------------------------------------------------------------


def split_numbers(line):
    """Return a line's words and numbers, in order."""
    parts = re.findall(r"\d+(?:,\d{3}\b)*(?:\.\d+)?|[^\d\s]+", line)
    return [float(part.replace(",", "")) if part[0].isdigit() else part for part in parts]


def find_unprinted_lines(text, output):
    """Return the lines of a page's output blocks with which no printed line starts.

    Numbers may differ by 3%, since another processor can change their last digit.
    """
    printed = [split_numbers(line) for line in output.splitlines()]
    shown = [match[3] for match in blocks.BLOCK.findall(text) if match[0] == "output"]
    missing = []
    for line in "".join(shown).splitlines():
        parts = [
            part if isinstance(part, str) else pytest.approx(part, rel=0.03)
            for part in split_numbers(line)
        ]
        if not any(row[: len(parts)] == parts for row in printed):
            missing.append(line)
    return missing


def test_wrong_output_is_detected():
    text = "<!-- output: checked -->\n```text\nring 50 s\nstar 50 s\npath 56 s\n```\n"
    assert find_unprinted_lines(text, "ring   50 s\nstar 56 s") == ["star 50 s", "path 56 s"]


def test_a_number_with_a_thousands_separator_is_compared_as_a_whole():
    text = "<!-- output: checked -->\n```text\nstep 1,000.\n```\n"
    assert find_unprinted_lines(text, "step 1,001.") == []
    assert find_unprinted_lines(text, "step 1,100.") == ["step 1,000."]


def read_summary(run):
    return json.loads((run / "summary.json").read_text())


def check_topologies(text, output, folder):
    ring, hypercube, cycle = map(float, re.findall(r"^gap +([\d.]+)", output, re.MULTILINE))
    assert re.findall(r"the gap is (0\.\d+)", text) == [f"{ring:.3f}", f"{hypercube:.3f}"]
    assert cycle == 1
    assert re.search(r"exact after +4\b", output)


def check_prediction(text, output, folder):
    simulated, real = (read_summary(folder / "runs" / name) for name in ("simulated", "real"))
    assert real["loss"] == pytest.approx(simulated["loss"], rel=0.01)
    error = simulated["time_s"] / real["time_s"] - 1
    assert f"Prediction error: {error:+.0%}" in (folder / "report.html").read_text()


def check_deployment(text, output, folder):
    ddp, compressed = map(float, re.findall(r"epoch 5: val loss ([\d.]+)", output))
    assert ddp != compressed == pytest.approx(ddp, rel=0.01)
    assert ddp < 2.3
    machines = list(map(float, re.findall(r"final loss ([\d.e-]+)", output)))
    assert machines == 4 * machines[:1]  # the command's own output, and three logs
    assert machines[0] < 0.1
    assert re.search(r"localhost-2 left at step \d+: its connection was closed", output)
    # It may have its copy of the model before its first round. The equal losses show that copy.
    assert re.search(r"localhost-2 joined at step [1-9]", output)
    assert "restarted" not in (folder / "runs" / "c" / "events.jsonl").read_text()


def check_real_processes(text, output, folder):
    ray, zmq = (read_summary(folder / "runs" / name) for name in ("ray", "zmq"))
    assert ray["accuracy"] > 0.9
    assert ray["loss"] == zmq["loss"]
    assert re.search(r"^patience ", output, re.MULTILINE)


# What a page claims outside its output blocks.
CLAIMS = {
    "docs/tutorials/study-topologies.md": check_topologies,
    "docs/howto/advise.md": check_prediction,
    "docs/tutorials/deploy-gpu-nodes.md": check_deployment,
    "docs/howto/pytorch-model.md": check_real_processes,
}


def read_code(page):
    return "".join(block.text for block in blocks.find_blocks(page))


def choose_suite(page):
    """Return a page's marks. Those that start clusters of processes take up to minutes each."""
    if page == ROOT / "README.md":
        return ()
    starts_cluster = re.search(
        r"torchrun|--engine|offbeat (calibrate|demo|launch|new (ddp|script))", read_code(page)
    )
    return pytest.mark.soak if starts_cluster else pytest.mark.wide


@pytest.mark.parametrize(
    "page", [pytest.param(page, marks=choose_suite(page)) for page in RUNNABLE_PAGES], ids=relative
)
def test_a_page_runs_in_an_empty_folder_and_agrees_with_its_output(page, tmp_path):
    if "examples/" in read_code(page):
        (tmp_path / "examples").symlink_to(ROOT / "examples")
    output = blocks.run_page(page, tmp_path)
    assert output.strip()
    assert find_unprinted_lines(page.read_text(), output) == [], output
    if check_claims := CLAIMS.get(relative(page)):
        check_claims(page.read_text(), output, tmp_path)


@pytest.mark.wide
def test_the_simulations_of_the_tutorial_on_graphs_print_what_it_shows(tmp_path):
    page = DOCS / "tutorials" / "study-topologies.md"
    output = blocks.run_page(page, tmp_path, with_commands=False)
    _, simulations = page.read_text().split("\n## 2. ")  # the first section runs a command
    assert find_unprinted_lines(simulations, output) == [], output


@pytest.mark.brief
def test_a_failing_block_fails_its_page(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("```sh\necho first\nfalse\necho second\n```\n")
    with pytest.raises(RuntimeError, match="first"):
        blocks.run_page(page, tmp_path)


def find_method_commands():
    """Return the words of the command under each method's heading, by the method's name."""
    found = {}
    for page in METHOD_PAGES:
        for section in re.split(r"^#+ ", page.read_text(), flags=re.MULTILINE):
            if command := re.search(r"^offbeat run .*", section, re.MULTILINE):
                found[section.partition("\n")[0]] = shlex.split(command[0])
    return found


METHOD_COMMANDS = find_method_commands()


def test_every_method_has_a_heading_and_a_command():
    assert METHOD_COMMANDS.keys() == set(find_modules(ALGORITHMS.kind))


@pytest.mark.wide
@pytest.mark.parametrize("name", sorted(METHOD_COMMANDS))
def test_the_command_of_a_method_runs(name, tmp_path, monkeypatch):
    words = list(METHOD_COMMANDS[name])
    words[words.index("--seconds") + 1] = "200"
    # Drawing would take most of the time, and the other pages cover it.
    monkeypatch.setattr("offbeat.runtime.api.plots.write_overview", lambda *arguments: "")
    monkeypatch.setattr(sys, "argv", [*words, "--out", str(tmp_path / "run")])
    with pytest.raises(SystemExit) as exit_request:
        commands.main()
    assert exit_request.value.code == 0


@pytest.mark.wide
@pytest.mark.parametrize(
    ("script", "output"),
    [
        ("first.py", "(steps)"),
        ("own_graph.py", "(steps)"),
        ("own_method.py", "(steps)"),
        pytest.param("notebooks/stragglers.py", "rescaled   loss", marks=pytest.mark.wide),
        pytest.param("notebooks/graph.py", "spectral gap 0.100", marks=pytest.mark.wide),
    ],
)
@pytest.mark.filterwarnings("ignore:FigureCanvasAgg is non-interactive")
def test_an_example_runs(script, output, tmp_path, monkeypatch, capsys):
    matplotlib.use("Agg")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        ALGORITHMS, "_factories", {name: ALGORITHMS[name] for name in ALGORITHMS}
    )  # one registers
    runpy.run_path(str(ROOT / "examples" / script), run_name="__main__")
    assert output in capsys.readouterr().out


@pytest.mark.soak
def test_the_classifier_guide_stops_early_and_saves_the_model_that_it_reports(tmp_path):
    pytest.importorskip("transformers")
    output = blocks.run_page(CLASSIFIER_PAGE, tmp_path)
    saved, reported = map(float, re.findall(r"^test F1 .*: (.*)$", output, re.MULTILINE))
    assert "ended by patience" in output
    assert saved == reported > 0.85
