"""Runs in every Python process that a test starts: ``conftest.py`` puts it on PYTHONPATH.

The garbage collector would scan the large packages again and again while they load, and at exit.
That is a quarter of the time of a short process, so what they have allocated is frozen.

Within ``count_in_children``, the process gets its device once it has imported torch. Those that
never need torch, such as most of Ray's, stay as quick to start as they otherwise are.
"""

import gc
import os
import sys
from importlib.machinery import PathFinder

LARGE = {"torch", "torch._dynamo", "ray", "scipy.sparse", "networkx", "matplotlib.axes", "sklearn"}


class LargeImportHook:
    def find_spec(self, name, path, target=None):
        spec = PathFinder.find_spec(name, path) if name in LARGE else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_freeze(module):
            was_enabled = gc.isenabled()
            gc.disable()
            try:
                execute(module)
                gc.freeze()
            finally:
                if was_enabled:
                    gc.enable()
            if name == "torch" and "DEVICE_COUNTS_NAME" in os.environ:
                from child_devices import enter_child

                enter_child()

        spec.loader.exec_module = execute_and_freeze
        return spec


sys.meta_path.insert(0, LargeImportHook())
