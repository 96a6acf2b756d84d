"""How this copy of offbeat was installed, for hints on installing more of it."""

import json
import sys
from importlib.metadata import distribution
from urllib.parse import urlparse

RAY_PYTHON = 3, 14  # the newest for which Ray has a build


def describe_install_command(extra: str) -> str:
    """Return the pip command that adds an extra. offbeat is not on PyPI, so it names the source."""
    recorded = distribution("offbeat").read_text("direct_url.json")
    command = format_install_command(extra, json.loads(recorded) if recorded else {})
    if extra == "ray" and sys.version_info[:2] > RAY_PYTHON:
        major, minor = RAY_PYTHON
        return f"{command}  # use Python {major}.{minor} if Ray has no build for yours yet"
    return command


def format_install_command(extra: str, source: dict[str, dict[str, str] | str]) -> str:
    """Return that command for the ``source`` that pip recorded (PEP 610); it may be empty.

    >>> format_install_command("ray", {"url": "file:///src/offbeat", "dir_info": {}})
    'pip install "/src/offbeat[ray]"'
    """
    url = urlparse(str(source.get("url", "")))
    if not url.scheme:
        return f'pip install "PATH/TO/offbeat[{extra}]"'
    if isinstance(vcs := source.get("vcs_info"), dict):
        return f'pip install "offbeat[{extra}] @ {vcs["vcs"]}+{url.geturl()}@{vcs["commit_id"]}"'
    if url.scheme != "file":
        return f'pip install "offbeat[{extra}] @ {url.geturl()}"'
    from urllib.request import url2pathname  # slow to import

    folder = source.get("dir_info")
    editable = "-e " if isinstance(folder, dict) and folder.get("editable") else ""
    return f'pip install {editable}"{url2pathname(url.path)}[{extra}]"'
