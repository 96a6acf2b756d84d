"""Real error messages of the command line, for the troubleshooting page."""

import contextlib
import io
import shlex
import sys
import tempfile
from unittest import mock

from offbeat.runtime.cli import commands


def error(*arguments: str) -> str:
    """Run ``offbeat`` with these arguments, and return the command and its error as a code block.

    Raises:
        RuntimeError: The command did not fail.
    """
    stderr = io.StringIO()
    exit_code = 0
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.chdir(folder),
        contextlib.redirect_stderr(stderr),
        mock.patch.object(sys, "argv", ["offbeat", *arguments]),
    ):
        try:
            commands.main()
        except SystemExit as exit_request:
            exit_code = exit_request.code
    command = shlex.join(["offbeat", *arguments]).replace("'\"'\"'", "\0")
    command = command.replace("'", '"').replace("\0", "'")  # double quotes read more easily
    if not exit_code:
        raise RuntimeError(f"{command} is documented as an error, but succeeded")
    return f"```console\n$ {command}\n{stderr.getvalue().splitlines()[-1]}\n```"
