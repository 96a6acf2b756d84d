"""The message that both sides show when two versions of offbeat meet.

All processes of a run must have the same version: a correction may have changed what they compute.
"""

import re


def describe_mismatch(side: str, version: str, other_side: str, other_version: str) -> str:
    """Return which versions met, and which side to upgrade to which."""
    met = f"{side} runs offbeat {version} and {other_side} runs offbeat {other_version}"
    release = _parse_release(version)
    other_release = _parse_release(other_version)
    if release == other_release:
        return f"{met}. Install the same version on both."
    if release < other_release:
        return f"{met}. Upgrade {side} to {other_version}."
    return f"{met}. Upgrade {other_side} to {version}."


def _parse_release(version: str) -> list[int]:
    """Return the leading numbers of a version: [0, 2, 0] of "0.2.0.dev1"."""
    match = re.match(r"[0-9.]*", version)
    assert match is not None
    return [int(number) for number in match[0].split(".") if number]
