"""Runs ``child_devices.enter_child`` once a child process has imported torch.

``count_in_children`` puts this folder on PYTHONPATH. Waiting for the import keeps the processes
that never need torch, such as most of Ray's, as quick to start as they otherwise are.
"""

import sys
from importlib.machinery import PathFinder


class TorchImportHook:
    def find_spec(self, name, path, target=None):
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_enter(module):
            sys.meta_path.remove(self)
            execute(module)
            from child_devices import enter_child

            enter_child()

        spec.loader.exec_module = execute_and_enter
        return spec


sys.meta_path.insert(0, TorchImportHook())
