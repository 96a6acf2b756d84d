"""Run one of these tools with the code of an earlier release.

python tests/compat/tools/run_in_release.py REVISION write_launch_states.py
"""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from write_fixtures import TOOLS, export_release

if __name__ == "__main__":
    revision, *tools = sys.argv[1:]
    with TemporaryDirectory() as temporary:
        environment = export_release(revision, Path(temporary))
        for tool in tools:
            subprocess.run([sys.executable, TOOLS / tool], env=environment, check=True)
