"""How many peers a process can connect to. A launcher asks this without importing the protocol."""

from offbeat.core.errors import ConfigError
from offbeat.core.system import raise_open_file_limit

FILES_PER_PEER = 14  # one for each socket, and two for each of four TCP connections
SPARE_FILES = 128  # for all else, such as a loader's workers


def check_peer_count(neighbours: int) -> None:
    """Raise ConfigError if this process could not open the connections to so many other peers."""
    needed, limit = FILES_PER_PEER * neighbours + SPARE_FILES, raise_open_file_limit()
    if needed > limit:
        raise ConfigError(
            f"machines: the connections to {neighbours:,} others need {needed:,} open files, but "
            f"this process may have {limit:,}. Raise the hard limit (ulimit -Hn; in Docker, "
            f"--ulimit nofile={needed}), or use fewer machines."
        )
