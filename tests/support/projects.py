"""Small projects of a user's, whose modules a test imports and then changes."""

import importlib
import sys
import textwrap
from contextlib import contextmanager


@contextmanager
def open_project(folder, **sources):
    """Write modules into ``folder``, append it to ``sys.path``, and yield the import function."""
    for name, source in sources.items():
        path = folder / f"{name.replace('__', '/')}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(source))
    paths = list(sys.path)
    sys.path.append(str(folder))
    importlib.invalidate_caches()
    try:
        yield importlib.import_module
    finally:
        sys.path[:] = paths
        tops = {name.partition("__")[0] for name in sources}
        for name in [name for name in sys.modules if name.partition(".")[0] in tops]:
            del sys.modules[name]
