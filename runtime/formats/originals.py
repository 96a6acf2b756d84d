"""Keep what an earlier release wrote before this one replaces it."""

import shutil
from collections.abc import Iterable
from logging import WARNING
from pathlib import Path

from offbeat.core.errors import StorageError
from offbeat.core.logs import log_event

ORIGINALS = "before-upgrade"


def keep_originals(folder: Path, paths: Iterable[Path]) -> None:
    """Put ``paths``, which are in ``folder``, into its subfolder ``before-upgrade``, once.

    They are hard links where the file system allows it: offbeat replaces files by renaming, and
    never writes into them.
    """
    originals = folder / ORIGINALS
    if originals.exists():
        return
    partial = folder / f"{ORIGINALS}.partial"
    try:
        shutil.rmtree(partial, ignore_errors=True)  # of a process that was killed
        for path in paths:
            copy = partial / path.relative_to(folder)
            copy.parent.mkdir(parents=True, exist_ok=True)
            try:
                copy.hardlink_to(path)
            except OSError:
                shutil.copy2(path, copy)
        partial.rename(originals)
    except OSError as error:
        raise StorageError(f"{originals}: cannot be written ({error.strerror})") from None
    text = (
        f"{folder} continues in a newer format. The earlier release's files are kept in "
        f"{originals}; delete that folder when you no longer need them."
    )
    log_event("upgraded", text, WARNING, folder=str(originals))
