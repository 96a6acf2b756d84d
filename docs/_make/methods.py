"""A page for each family of methods, from their docstrings, ``methods.toml`` and their runs."""

import inspect
import json
import re
import sys
import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from types import ModuleType, NoneType, UnionType
from typing import Any, Literal, NamedTuple, get_args, get_origin, get_type_hints

import jinja2
import numpy as np
from docstrings import to_markdown
from drawing import COLOURS, SOFT, Panels, panel, save_panels

import offbeat
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import ALGORITHMS

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
BEST_RUNS = HERE / "method_runs.json"  # what each picture shows, so that pages need no runs
NOTES = tomllib.loads((HERE / "methods.toml").read_text())
# Every method runs on both tasks, on eight workers that take 1 to 8 seconds per gradient.
TASKS = {"non-IID": "least-squares(noise=0.1)", "IID": "least-squares(noise=0.1, spread=0)"}
WORKERS = 8
SPEEDS = "1..8"
SECONDS = 2000
RATES = (0.1, 0.03, 0.01, 0.003, 0.001)  # the picture shows the best one
WINDOW = 64  # the seconds that the timeline shows


@dataclass(frozen=True)
class MethodRun:
    """A method's run on one of the common tasks, at its best learning rate."""

    name: str
    call: str
    options: Mapping[str, Any]
    seconds: np.ndarray
    loss: np.ndarray
    jobs: np.ndarray
    """``[jobs, 3]``: worker, start_s and end_s of the jobs that started within the window."""
    steps: int


class Option(NamedTuple):
    """An option of a method, with its default as Python code."""

    name: str
    default: str
    description: str
    """What it means, and which values it allows."""


def find_best_run(name: str, task: str) -> MethodRun:
    """Run a method at decreasing learning rates, and return the best run."""
    notes = NOTES["method"][name]
    options = {"topology": "ring"} if is_gossip(name) else {}
    options |= {key: notes[key] for key in ("work", "topology", "mode") if key in notes}
    best = None
    least = np.inf
    for rate in RATES:
        call = notes.get("run", f"{name}(lr=RATE)").replace("RATE", str(rate))
        work = {"work": options["work"].replace("RATE", str(rate))} if "work" in options else {}
        try:
            result = offbeat.run(
                task,
                call,
                f"{WORKERS} {SPEEDS}",
                stop={"seconds": SECONDS},
                progress=False,
                **options | work,
            )
        except offbeat.Diverged:
            continue
        loss = result.column("loss")
        if (end := loss[-len(loss) // 5 :].mean()) >= least:
            break  # smaller steps are only slower
        best, least = (call, options | work, result), end
    if best is None:
        raise ValueError(f"{name} diverges on the common task at every step size")
    call, options, result = best
    jobs = result.trace[result.trace[:, 5] < WINDOW][:, [1, 5, 6]]
    time, loss = result.column("time_s"), result.column("loss")
    return MethodRun(name, call, options, time, loss, jobs, int(result.final["step"]))


def is_gossip(name: str) -> bool:
    """Return whether the method is a gossip method."""
    return isinstance(ALGORITHMS[name](), Gossip)


def get_baselines(name: str) -> tuple[str, str]:
    """Return the two baselines that a method is compared with."""
    return ("dsgd", "dsgt") if is_gossip(name) else ("minibatch", "pure")


def draw_picture(
    runs: Mapping[str, MethodRun], beside: Mapping[str, list[MethodRun]], path: Path
) -> None:
    """Draw the loss on both tasks beside two baselines, and the workers' timeline."""
    panels: Panels = []
    for data, ran in runs.items():
        with panel(panels) as axes:
            for other, dashes in zip(beside[data], ("--", ":"), strict=False):
                axes.plot(other.seconds, other.loss, dashes, color=SOFT, lw=1, label=other.name)
            axes.plot(ran.seconds, ran.loss, color=COLOURS[0], lw=2, label=ran.name)
            axes.set(yscale="log", xlabel="virtual seconds", title=f"f(x) - f*, {data} data")
            axes.legend(fontsize=8)
    with panel(panels) as axes:
        for worker in range(WORKERS):
            mine = ran.jobs[ran.jobs[:, 0] == worker]
            bars = [(start, end - start) for _, start, end in mine]
            shades = [(COLOURS[0], 0.95 if at % 2 else 0.55) for at in range(len(bars))]
            axes.broken_barh(bars, (worker - 0.4, 0.8), facecolors=shades)
        axes.set(xlim=(0, WINDOW), ylim=(WORKERS - 0.4, -0.6), xlabel="virtual seconds")
        axes.set_title("when each worker computes")
    save_panels(panels, path)


def values(annotation: Any) -> str:
    """Return the choices or the range that an option's annotation allows, if it has any."""
    kind, inner = get_origin(annotation), get_args(annotation)
    if kind is Literal:
        return ", ".join(f'`"{one}"`' for one in inner)
    if kind is UnionType or "Union" in str(kind):
        parts = [values(one) for one in inner if one is not NoneType]
        return " or ".join(dict.fromkeys(part for part in parts if part))
    if hasattr(annotation, "__metadata__"):
        limits = [
            limit for one in annotation.__metadata__ for limit in getattr(one, "metadata", ())
        ]
        signs = {"gt": ">", "ge": "≥", "lt": "<", "le": "≤"}
        shown = [
            f"{sign}{getattr(limit, key):g}"
            for limit in limits
            for key, sign in signs.items()
            if hasattr(limit, key)
        ]
        return ", ".join(shown) or values(inner[0])
    return ""


def arguments(docstring: str | None) -> dict[str, str]:
    """Return the description of each option in a docstring's ``Args:`` section."""
    section = re.search(r"^Args:\n((?:    .*\n?|\n)+)", inspect.cleandoc(docstring or ""), re.M)
    found = {}
    for item in re.split(r"\n(?=    \S)", section[1]) if section else []:
        names, _, text = item.strip().partition(":")
        found |= dict.fromkeys(names.split(", "), " ".join(text.split()))
    return found


def describe_option(text: str, annotation: Any) -> str:
    """Return an option's description, followed by its allowed values if those add to it."""
    allowed = values(annotation)
    choices = re.findall(r'"[^"]+"', allowed)
    names_choices = bool(choices) and all(choice in text for choice in choices)
    text = to_markdown(text)
    is_obvious = allowed in ("", ">0", "≥0", "≥1")
    names_range = re.search(r"\bin [\[(]0, 1[\])]", text)
    return text if is_obvious or names_choices or names_range else f"{text} ({allowed})"


def list_options(name: str) -> list[Option]:
    """Return the options of a method."""
    factory = ALGORITHMS[name]
    module = inspect.getmodule(factory)
    everywhere = dict(NOTES["option"])
    for other in vars(module).values():  # a factory may share options with its siblings
        if inspect.isfunction(other) and other.__module__ == module.__name__:
            everywhere |= arguments(other.__doc__)
    everywhere |= arguments(factory.__doc__)
    hints = get_type_hints(factory, include_extras=True)
    return [
        Option(key, repr(one.default), describe_option(everywhere[key], hints[key]))
        for key, one in inspect.signature(factory).parameters.items()
    ]


def find_shared_options(names: Iterable[str]) -> dict[str, str]:
    """Return the most common description of each option that several of these methods share."""
    counts = Counter((one.name, one.description) for name in names for one in list_options(name))
    shared: dict[str, str] = {}
    for (option, description), count in counts.most_common():
        if count > 1:
            shared.setdefault(option, description)
    return shared


def get_module(name: str) -> ModuleType:
    """Return the module that defines a method."""
    return sys.modules[inspect.unwrap(ALGORITHMS[name]).__module__]


def split_docstring(docstring: str | None) -> tuple[str, str]:
    """Return a docstring's first paragraph and the rest up to ``Args:``, as Markdown."""
    summary, _, rest = to_markdown(inspect.cleandoc(docstring or "")).partition("\n\n")
    return summary, rest.partition("Args:\n")[0].strip("\n")


def describe_method(name: str, run: Mapping[str, str], shared: Mapping[str, str]) -> dict[str, Any]:
    """Return what the template shows of a method; ``run`` has the options of its picture's run."""
    summary, details = split_docstring(ALGORITHMS[name].__doc__)
    options = list_options(name)
    return {
        "name": name,
        "summary": summary,
        "details": details,
        "when": NOTES["method"][name]["when"],
        "own_options": [one for one in options if shared.get(one.name) != one.description],
        "shared_options": [one for one in options if shared.get(one.name) == one.description],
        "run": run,
    }


def write_page(family: Mapping[str, Any], runs: Mapping[str, Mapping[str, str]]) -> str:
    """Return a family's page, which has a section for each module of its methods."""
    shared = find_shared_options(family["methods"])
    sections = []
    for module, names in groupby(family["methods"], get_module):
        methods = [describe_method(name, runs[name], shared) for name in names]
        file = Path(inspect.getfile(module)).resolve().relative_to(ROOT)
        summary, rule = split_docstring(module.__doc__)
        title = NOTES["module"][file.stem] if len(methods) > 1 else None
        sections.append(
            {"title": title, "summary": summary, "rule": rule, "file": file, "methods": methods}
        )
    template = jinja2.Template(
        (HERE / "method.jinja").read_text(), undefined=jinja2.StrictUndefined
    )
    flags = f'--task "{TASKS["non-IID"]}" --fleet "{WORKERS} {SPEEDS}" --seconds {SECONDS}'
    page = template.render(family=family, sections=sections, shared=shared, common_flags=flags)
    return re.sub(r"\n{3,}", "\n\n", page).rstrip() + "\n"


def write_pages() -> dict[str, str]:
    """Return the page of each family, by its name."""
    runs = json.loads(BEST_RUNS.read_text())
    if missing := set(ALGORITHMS) - runs.keys():
        raise ValueError(f"{sorted(missing)} have no picture yet. Run make pictures.")
    listed = {name for family in NOTES["family"].values() for name in family["methods"]}
    if missing := set(ALGORITHMS) - listed:
        raise ValueError(f"Add {sorted(missing)} to a family in docs/_make/methods.toml.")
    return {name: write_page(family, runs) for name, family in NOTES["family"].items()}


def contents() -> str:
    """Return a table of the families, with a link to each method."""
    rows = ["| Family | How it works | Methods |", "|---|---|---|"]
    for key, family in NOTES["family"].items():
        page = f"methods/{key}.md"
        links = ", ".join(f"[`{name}`]({page}#{name})" for name in family["methods"])
        rows.append(f"| [{family['title']}]({page}) | {family['about']} | {links} |")
    return "\n".join(rows)


def draw_pictures(folder: Path) -> None:
    """Run every method, draw its picture into ``folder``, and record which run it shows."""
    names = list(ALGORITHMS)
    if missing := set(names) ^ NOTES["method"].keys():
        raise ValueError(f"docs/_make/methods.toml and the methods differ in {missing}")
    with ProcessPoolExecutor(2) as pool:
        both = {
            data: pool.map(find_best_run, names, [task] * len(names))
            for data, task in TASKS.items()
        }
        runs = {data: dict(zip(names, some, strict=True)) for data, some in both.items()}
        own = [{data: some[name] for data, some in runs.items()} for name in names]
        beside = [
            {
                data: [some[y] for y in get_baselines(name) if y != name]
                for data, some in runs.items()
            }
            for name in names
        ]
        list(pool.map(draw_picture, own, beside, [folder / f"{name}.png" for name in names]))
    best = {name: {"algorithm": run.call, **run.options} for name, run in runs["non-IID"].items()}
    BEST_RUNS.write_text(json.dumps(best, indent=1) + "\n")
