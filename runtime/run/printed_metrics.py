r"""Reads the values of ``--metric`` from what a script prints.

A plain text, such as "val loss", stands for the number that follows it. A regular expression, such
as ``Acc@1.*\((?P<acc1>.*)\)``, stands for the number in its group, or else for the next one. A
number is read whole or not at all, so "9812/10000", "12:30" and "1.5k" give no value.
"""

import logging
import re
import shlex
from collections.abc import Callable, Sequence

from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.metrics import COSTS
from offbeat.runtime.run.printed_lines import MAX_LINE_CHARACTERS, TERMINAL_CODES, LineWatcher

log = logging.getLogger("offbeat")

MAX_LABELS = 200  # that are remembered as candidates
MAX_SHOWN_LINES = 5
MAX_SHOWN_CHARACTERS = 160

REGEX_SIGNS = re.compile(r"\\|\(\?|[.\]][*+]|^\^|\$$|\w\|\w")
WORD_START = r"(?<!\w)(?<!\w[/.@-])"  # "loss" is no word of "val_loss" or "val/loss"
NUMBER = (
    r"(?P<number>(?>[-+]?(?:(?:\d{1,3}(?:,\d{3})+(?!\d)|\d+)(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?)"
    r"|[-+]?(?i:nan|infinity|inf))"
    r"(?!(?!m?s\b)\w|[.,:-]\d|\s*/\s*\d|\s*[:=]\s*\d|%\|)"
)
SEPARATOR = r"""(?:['"]?\s*(?:[:=│]|[-=]>|-\s|is\b:?|of\b)?\s*['"]?)"""
WRAPPER = r"(?:(?:tensor|array|np\.float\d+)\()?(?:\[(?=[^\s,\]]+\]))?"
NEXT_NUMBER = rf"(?!(?<=\w)[\w.+-]){SEPARATOR}{WRAPPER}{NUMBER}"
ANY_NUMBER = re.compile(rf"(?<![\w.])(?<!\d[,:/-]){NUMBER}")
LABEL = rf"{WORD_START}(?P<label>(?:[A-Za-z][A-Za-z-]* ){{0,2}}[A-Za-z][\w/@.-]*(?: \(\w+\))?)"
LABELLED_NUMBER = re.compile(rf"{LABEL}(?<!\bis)(?<!\bof){NEXT_NUMBER}")
SECOND_NUMBER = re.compile(rf"%?\s*\(\s*{NUMBER}%?\)")
HELD_OUT = r"val|valid|validation|test|eval|evaluation|dev|held-out"
SPLIT_BEFORE = re.compile(rf"(?i)\b(?:train|training|ema|{HELD_OUT}) +$")
RECORD_BEFORE = re.compile(r"(?i)\b(?:best|min|max|lowest|highest|previous) +$")
QUALITY = re.compile(r"(?i)loss|acc|err|ppl|perplexity|score|top|f1|auc|bleu|reward|mse")


def name_metric(text: str) -> str:
    r"""Return the name under which the values of a ``--metric`` are recorded.

    >>> [name_metric(text) for text in ("val loss", "Acc@1", r"top-5 (\S+)", r"L=(?P<nll>\S+)")]
    ['val_loss', 'acc1', 'top5', 'nll']
    """
    if REGEX_SIGNS.search(text):
        if group := re.search(r"\(\?P<(\w+)>", text):
            return group[1]
        text = re.sub(r"\\.|\[.*?\]|\{.*?\}|\(\?<?[!=].*?\)|\(\?[a-z]+", " ", text)
    text = re.sub(r"(?<=[A-Za-z][a-z]{2})(?=[A-Z])", " ", text)
    text = re.sub(r"[@-](?=\d)", "", text)
    return "_".join(re.findall(r"[^\W_]+", text.lower()))


def _format_option(text: str) -> str:
    return f"--metric {shlex.quote(text)}"


class _Metric:
    """One ``--metric``, and what it has matched so far."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.name = name_metric(text)
        self.is_regex = bool(REGEX_SIGNS.search(text))
        self.last_number: str | None = None
        self.ambiguity = ""  # the error, once the text has stood for two quantities
        self._first_lines: dict[str, str] = {}  # by the word before the text, such as "train"
        if self.is_regex:
            self._pattern = self._compile_regex()
        else:
            start = WORD_START if re.match(r"\s*\w", text) else ""
            self._pattern = re.compile(start + r"\s+".join(map(re.escape, text.split())))
        if not re.search(r"[^\W\d]", self.name) or self.name in COSTS:
            problem = f'"{self.name}" is a column of every run' if self.name in COSTS else ""
            raise ConfigError(
                f"{_format_option(text)}: {problem or 'it has no word to name the metric by'}. "
                'Pass the text before the number, as in --metric "val loss", or name a group, as '
                r"in --metric 'L=(?P<val_loss>\S+)'."
            )

    def _compile_regex(self) -> re.Pattern[str]:
        try:
            pattern = re.compile(self.text)
        except re.error as error:
            raise ConfigError(
                f"{_format_option(self.text)}: this is not a valid regular expression: {error}. "
                "Put a backslash before each bracket that the script prints."
            ) from None
        if (len(pattern.groupindex) or pattern.groups) > 1:
            raise ConfigError(
                f"{_format_option(self.text)}: it has several groups, but a metric is one number. "
                "Write the others as (?:...), and repeat --metric for each further number."
            )
        return pattern

    def _find_number(self, match: re.Match[str]) -> re.Match[str] | None:
        line = match.string
        if not self._pattern.groups:
            return re.compile(NEXT_NUMBER).match(line, match.end())
        # The group only points at the number: "[\d.]+" must not cut 2.1 out of 2.1e-3.
        start, end = match.span(next(iter(self._pattern.groupindex), 1))
        inside = [n for n in ANY_NUMBER.finditer(line) if n.start() < end and start < n.end()]
        return inside[0] if len(inside) == 1 else None

    def find(self, line: str) -> re.Match[str] | None:
        """Return the metric's number in a line, unless the text has turned out to be ambiguous."""
        numbers = []
        for match in self._pattern.finditer(line):
            before = "" if self.is_regex else line[: match.start()]
            if not RECORD_BEFORE.search(before) and (number := self._find_number(match)):
                numbers.append(number)
                split = SPLIT_BEFORE.search(before)
                self._first_lines.setdefault(split[0].strip() if split else "", line)
        if not numbers or self.ambiguity:
            return None
        if len({word.lower()[:3] for word in self._first_lines}) > 1:
            self._refuse(list(self._first_lines.values()))
        elif len({number["number"] for number in numbers}) > 1:
            self._refuse([line])
        return None if self.ambiguity else numbers[0]

    def _refuse(self, lines: list[str]) -> None:
        words = [word for word in self._first_lines if word]
        texts = [f"{word} {self.text}" for word in words]
        if words and "" in self._first_lines:
            others = "".join(f"(?<!{word} )" for word in words)
            texts.append(rf"{others}\b{re.escape(self.text)}")
        fix = " or ".join(map(_format_option, texts)) if len(texts) > 1 else "a longer text"
        self.ambiguity = (
            f"{_format_option(self.text)} stands before different quantities:\n"
            f"{_indent_lines(lines)}\nPass {fix}."
        )
        log.warning("%s", self.ambiguity)


def _indent_lines(lines: Sequence[str]) -> str:
    shown = list(dict.fromkeys(lines))[:MAX_SHOWN_LINES]
    return "\n".join(f"    {' '.join(line.split())[:MAX_SHOWN_CHARACTERS]}" for line in shown)


def check_metrics(texts: Sequence[str]) -> None:
    """Raise ConfigError if a ``--metric`` is unusable, or if two have the same name."""
    seen: dict[str, str] = {}
    for metric in map(_Metric, texts):
        if metric.name in seen:
            raise ConfigError(
                f"{_format_option(seen[metric.name])} and {_format_option(metric.text)} are both "
                f'named "{metric.name}". Remove one, or name it with a group, as in '
                r"--metric 'loss (?P<other_loss>\S+)'."
            )
        seen[metric.name] = metric.text


class Candidates:
    """Remembers the lines of a script in which a number follows a label."""

    def __init__(self) -> None:
        self._lines: dict[str, str] = {}  # the last one of each label

    def add(self, line: str) -> None:
        """Remember a line under each of its labels."""
        for match in LABELLED_NUMBER.finditer(line):
            label = match["label"]
            limit = MAX_LABELS * (2 if QUALITY.search(label) else 1)  # settings are printed first
            if name_metric(label) not in COSTS and (
                label in self._lines or len(self._lines) < limit
            ):
                self._lines[label] = line

    def describe(self) -> str:
        """Return the most likely lines, and the option that reads the first."""

        def rank(label: str) -> tuple[bool, ...]:
            is_held_out = re.search(rf"(?i){HELD_OUT}", self._lines[label])
            return (
                not QUALITY.search(label),
                bool(RECORD_BEFORE.search(label.split()[0] + " ")),
                not re.search(rf"(?i){HELD_OUT}", label),
                not is_held_out,
                "loss" not in label.lower(),
            )

        labels = sorted(self._lines, key=rank)
        if not labels:
            return (
                "Rank 0 printed no number after a word. Print the held-out loss there, as in "
                'print("val loss", loss), and pass --metric "val loss".'
            )
        lines = [self._lines[label] for label in labels if QUALITY.search(label)]
        return (
            f"These lines of rank 0 look like candidates:\n"
            f"{_indent_lines(lines or [self._lines[label] for label in labels])}\n"
            f"Pass the text before the number, as in {_format_option(labels[0])}."
        )


def describe_candidates(output: str) -> str:
    """Return the lines of a script's stored output that a ``--metric`` could read."""
    candidates = Candidates()
    for line in TERMINAL_CODES.sub("", output).splitlines():
        if not line.startswith("offbeat") and len(line) <= MAX_LINE_CHARACTERS:
            candidates.add(line)
    return candidates.describe()


class MetricReader:
    """Calls ``on_value(name, value)`` for each value of ``texts`` that this process prints."""

    def __init__(self, texts: Sequence[str], on_value: Callable[[str, float], None]) -> None:
        check_metrics(texts)
        self._metrics = [_Metric(text) for text in texts]
        self._on_value = on_value
        self._candidates = Candidates()
        self._watcher = LineWatcher(self.read_line)

    def watch_streams(self) -> None:
        """From now on, read what Python code writes to ``sys.stdout`` and ``sys.stderr``."""
        self._watcher.watch_streams()

    def read_line(self, line: str, is_redrawn: bool = False) -> None:
        """Report a line's values. A progress bar repeats old ones, so only its changes count."""
        for metric in self._metrics:
            if (number := metric.find(line)) is None:
                continue
            if metric.last_number is None and not metric.is_regex:
                _warn_of_second_number(metric, number)
            if not (is_redrawn and number["number"] == metric.last_number):
                metric.last_number = number["number"]
                self._on_value(metric.name, float(number["number"].replace(",", "")))
        if any(metric.last_number is None for metric in self._metrics):
            self._candidates.add(line)

    def check_matched(self) -> None:
        """Read the unfinished lines, and raise ConfigError if a text gave no reliable value."""
        self._watcher.finish_lines()
        for metric in self._metrics:
            if metric.ambiguity:
                raise ConfigError(metric.ambiguity)
        if missing := [metric.text for metric in self._metrics if metric.last_number is None]:
            raise ConfigError(
                f"{' and '.join(map(_format_option, missing))} matched no number in the script's "
                f"output. {self._candidates.describe()}"
            )


def _warn_of_second_number(metric: _Metric, number: re.Match[str]) -> None:
    """Meters print the last batch's value, and then the mean so far in parentheses."""
    if second := SECOND_NUMBER.match(number.string, number.end()):
        regex = rf"{re.escape(metric.text)}[^(]*\(\s*(?P<{metric.name}>[^)]+)"
        log.warning(
            "%s reads %s, which may be of one batch. For the %s in parentheses, pass %s.",
            *(_format_option(metric.text), number["number"], second["number"]),
            _format_option(regex),
        )
