"""Names of sites, nodes and classes: when two are the same, and how two lists of them match."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence

from offbeat.core.errors import ConfigError, shorten_text
from offbeat.core.input_rules import is_legacy, is_lenient, refuses_ambiguity

MAX_LISTED = 5  # names in an error message
MAX_LABEL_LENGTH = 120
# The folders of a path in a spec string, with the innermost as a group. "Mbit/s" is no path.
FOLDERS = re.compile(
    r"""(?:^|(?<=['"=:]))(?:[A-Za-z]:)?(?:[^'"=:]*[/\\])?([^'"=:/\\]+)"""
    r"""[/\\]+(?!s(?![\w.-]))(?=[\w.*])"""
)


def normalize_name(name: str) -> str:
    """Strip a name and compose its accents, so that names that look the same are equal.

    >>> normalize_name(" Zu\\u0308rich ") == "Z\\u00fcrich"
    True
    """
    if refuses_ambiguity():
        name = name.replace("\N{NO-BREAK SPACE}", " ")
    return name if is_legacy() else unicodedata.normalize("NFC", name).strip()


def replace_unprintable(text: str) -> str:
    """Replace control characters, which terminals and file formats would interpret, with "?"."""
    controls = ("Cc", "Cs", "Zl", "Zp")
    return "".join("?" if unicodedata.category(one) in controls else one for one in text)


def shorten_labels(texts: Sequence[str]) -> list[str]:
    """Return labels without paths and of limited length, which differ where the texts do.

    >>> shorten_labels(["torch:/home/a/net.py", "/home/mine.py:Mine(lr=1)", "4 bandwidth=1Gbit/s"])
    ['torch:net.py', 'Mine(lr=1)', '4 bandwidth=1Gbit/s']
    >>> shorten_labels(["trace('/logs/may/t.csv')", "trace('/logs/june/t.csv')"])
    ["trace('may/t.csv')", "trace('june/t.csv')"]
    """
    distinct = list(dict.fromkeys(texts))
    bare = [re.sub(r"^[^:(]+\.py:", "", FOLDERS.sub("", text)) for text in distinct]
    counts = Counter(bare)
    labels = [
        shorten_text(label if counts[label] == 1 else FOLDERS.sub(r"\1/", text), MAX_LABEL_LENGTH)
        for text, label in zip(distinct, bare, strict=True)
    ]
    by_text = dict(zip(distinct, number_repeats(labels), strict=True))
    return [by_text[text] for text in texts]


def number_repeats(labels: Iterable[str]) -> list[str]:
    """Return the labels, with a number behind each that has occurred before.

    >>> number_repeats(["ring", "star", "ring"])
    ['ring', 'star', 'ring #2']
    """
    seen: Counter[str] = Counter()
    numbered = []
    for label in labels:
        seen[label] += 1
        numbered.append(label if seen[label] == 1 else f"{label} #{seen[label]}")
    return numbered


def check_similar_names(source: str, names: Iterable[str]) -> None:
    """Raise ConfigError if two names differ only in case, letter width or a final period."""
    seen: dict[str, str] = {}
    for name in () if is_lenient() else names:
        key = unicodedata.normalize("NFKC", name).casefold().removesuffix(".")
        if len(key) > 1 and (first := seen.setdefault(key, name)) != name:
            raise ConfigError(
                f'{source}: "{first}" and "{name}" may be one name or two. Spell them alike, or '
                "make them differ by more than their case or a final period."
            )


def match_names(
    names: Sequence[str], source: str, others: Sequence[str], other_source: str
) -> list[int] | None:
    """Find each of ``names`` in ``others``. Case is ignored unless it tells two names apart.

    Args:
        names, others: Two lists that may name the same sites.
        source, other_source: What error messages call them, such as "the data".

    Returns:
        The index in ``others`` of each name. None if the lists have no name in common, or are
        different sets of numbers, such as 0 to 9 and 1 to 10.

    Raises:
        ConfigError: Only some of the names match.

    >>> match_names(["Oslo", "Bern"], "the data", ["bern", "oslo"], "the trace")
    [1, 0]
    """
    exact = [[normalize_name(name) for name in side] for side in (names, others)]
    folded = [[name.casefold() for name in side] for side in exact]
    distinct = all(len(set(a)) == len(set(b)) for a, b in zip(exact, folded, strict=True))
    ours, theirs = folded if distinct else exact
    index = {name: at for at, name in enumerate(theirs)}
    if len(ours) == len(theirs) and set(ours) == index.keys():
        return [index[name] for name in ours]
    shared = index.keys() & set(ours)
    if all(name.isdecimal() for name in shared):  # counts, which say nothing about identity
        return None
    findings = []
    for given, keys, where in ((names, ours, source), (others, theirs, other_source)):
        if alone := [name for name, key in zip(given, keys, strict=True) if key not in shared]:
            findings.append(f"only in {where}: {list_names(alone)}")
    raise ConfigError(
        f"The names in {source} and {other_source} do not match "
        f"({'; '.join(findings) or 'a name occurs twice'}). Use the same names in both."
    )


def list_names(names: Sequence[str]) -> str:
    """Quote the first few names for a message.

    >>> list_names(["a", "b"])
    '"a", "b"'
    """
    listed = ", ".join(f'"{name}"' for name in names[:MAX_LISTED])
    return listed + (f" and {len(names) - MAX_LISTED:,} more" if len(names) > MAX_LISTED else "")
