"""Reduces a test's cross product of parameters to a few cases that still have every value."""

from collections import Counter, defaultdict


def identify(value):
    return repr(value) if isinstance(value, str | int | float) else id(value)


def list_features(case, groups):
    """Return what a case covers: each parameter's value, and each group's combination of values."""
    singles = [(name,) for name in case]
    return [tuple((name, identify(case[name])) for name in names) for names in [*singles, *groups]]


def choose_cover(cases, groups=(), given=()):
    """Return the indices of cases that together have every feature of all ``cases``.

    Args:
        cases: The parameters of each case, by name.
        groups: Tuples of names, whose values must occur in every combination that ``cases`` has.
        given: The indices of cases that are chosen anyway.
    """
    features = [list_features(case, groups) for case in cases]
    candidates = defaultdict(list)
    for index, own in enumerate(features):
        for feature in own:
            candidates[feature].append(index)
    chosen = set(given)
    uses = Counter(feature for index in chosen for feature in features[index])

    def rank(index):
        """Prefer the most new features, and then the least used ones, so that values take turns."""
        counts = [uses[feature] for feature in features[index]]
        return -counts.count(0), sum(counts)

    for feature in sorted(candidates, key=lambda feature: len(candidates[feature])):
        if not uses[feature]:
            best = min(candidates[feature], key=rank)
            chosen.add(best)
            uses.update(features[best])
    return chosen
