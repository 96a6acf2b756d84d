"""One page per method, from its docstrings, its signature, ``methods.toml`` and a run of it."""

import inspect
import json
import re
import tomllib
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints

import jinja2
import numpy as np
from docstrings import to_markdown
from drawing import COLOURS, SOFT, Panels, panel, save_panels
from tables import escape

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
# For a module with many methods, the one page that has its docstring.
FAMILY_PAGES = {"asgrad": "shuffled", "local_sgd": "delayed-nesterov", "motef": "motef"}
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
    """Return a short description of the values that an option's annotation allows."""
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
            f"{sign} {getattr(limit, key):g}"
            for limit in limits
            for key, sign in signs.items()
            if hasattr(limit, key)
        ]
        return ", ".join([*(["integer"] if inner[0] is int else []), *shown]) or values(inner[0])
    return {bool: "true or false", int: "integer", float: "number", str: "text"}.get(annotation, "")


def arguments(docstring: str | None) -> dict[str, str]:
    """Return the description of each option in a docstring's ``Args:`` section."""
    section = re.search(r"^Args:\n((?:    .*\n?|\n)+)", inspect.cleandoc(docstring or ""), re.M)
    found = {}
    for item in re.split(r"\n(?=    \S)", section[1]) if section else []:
        names, _, text = item.strip().partition(":")
        found |= dict.fromkeys(names.split(", "), " ".join(text.split()))
    return found


def options(factory: Any) -> list[tuple[str, str, str, str]]:
    """Return the name, default, allowed values and description of each option of a method."""
    module = inspect.getmodule(factory)
    everywhere = dict(NOTES["option"])
    for other in vars(module).values():  # a factory may share options with its siblings
        if inspect.isfunction(other) and other.__module__ == module.__name__:
            everywhere |= arguments(other.__doc__)
    everywhere |= arguments(factory.__doc__)
    hints = get_type_hints(factory, include_extras=True)
    return [
        (key, repr(one.default), values(hints[key]), everywhere[key])
        for key, one in inspect.signature(factory).parameters.items()
    ]


def first(name: str) -> str:
    """Return the first line of a method's docstring."""
    return inspect.cleandoc(ALGORITHMS[name].__doc__ or "").split("\n")[0]


def papers(name: str) -> list[str]:
    """Return the arXiv numbers in a method's docstring, or else in its module's."""
    texts = (ALGORITHMS[name].__doc__, module_of(name).__doc__)
    found = [re.findall(r"arXiv:(\d{4}\.\d{5})", text or "") for text in texts]
    return found[0] or found[1]


def module_of(name: str) -> Any:
    """Return the module that defines a method."""
    return inspect.getmodule(inspect.unwrap(ALGORITHMS[name]))


def find_family_page(name: str) -> str | None:
    """Return the other method whose page has the docstring of this method's module, if any."""
    family = FAMILY_PAGES.get(module_of(name).__name__.rpartition(".")[2])
    return None if family == name else family


def write_page(name: str, run: Mapping[str, str]) -> str:
    """Return a method's page; ``run`` has the command-line options of the run in its picture."""
    factory, module = ALGORITHMS[name], module_of(name)
    template = jinja2.Template(
        (HERE / "method.jinja").read_text(),
        undefined=jinja2.StrictUndefined,
        keep_trailing_newline=True,
    )
    more = inspect.cleandoc(factory.__doc__ or "").partition("\n\n")[2].partition("Args:\n")[0]
    return template.render(
        name=name,
        first=to_markdown(first(name)),
        more=to_markdown(more.strip()),
        when=NOTES["method"][name]["when"],
        docstring=to_markdown(inspect.cleandoc(module.__doc__ or "")),
        family=find_family_page(name),
        options=options(factory),
        run=run,
        file=Path(module.__file__).resolve().relative_to(ROOT),
        task=TASKS["non-IID"],
        workers=WORKERS,
        speeds=SPEEDS,
        seconds=SECONDS,
    )


def write_pages() -> dict[str, str]:
    """Return the page of each method, by its name."""
    runs = json.loads(BEST_RUNS.read_text())
    if missing := set(ALGORITHMS) - runs.keys():
        raise ValueError(f"{sorted(missing)} have no picture yet. Run make pictures.")
    return {name: write_page(name, runs[name]) for name in runs}


def contents(kind: str) -> str:
    """Return a table of the methods with a ``server``, or of the ``gossip`` methods."""
    link = "[{0}](https://arxiv.org/abs/{0})"
    rows = [
        f"| [`{name}`](methods/{name}.md) | {escape(first(name))} | "
        f"{', '.join(map(link.format, papers(name)))} |"
        for name in json.loads(BEST_RUNS.read_text())
        if is_gossip(name) == (kind == "gossip")
    ]
    return "\n".join(["| Method | What it is | Papers |", "|---|---|---|", *rows])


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
