"""``offbeat launch --module``: finds the training script as ``python -m`` would."""

import os
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from offbeat.core.errors import ConfigError

MODULE_FLAG = "-m"  # among a runner's arguments, it and a name take the place of the script


def find_script(script: Path | None, module: str) -> Path:
    """Return the file that ``--script`` or ``--module`` names, or raise ConfigError."""
    if script is not None and module:
        raise ConfigError("--script cannot be combined with --module. Keep one of them.")
    if module:
        return _find_module_file(module)
    if script is None:
        raise ConfigError(
            "name the training script: --ddp train.py for an unchanged one, and --script train.py "
            "or --module package.train for one with DistributedOptimizer."
        )
    script = script.expanduser()
    if not script.is_file():
        raise ConfigError(f"--script: there is no file {script}")
    return script


def find_ddp_script(text: str) -> tuple[Path, str]:
    """Return the file that ``--ddp`` names, and its module's name if it is given as a module."""
    path = Path(text).expanduser()
    if path.is_file():
        return path, ""
    if text.endswith(".py") or not all(map(str.isidentifier, text.split("."))):
        raise ConfigError(
            f"--ddp: there is no file {path}. Pass the script alone, as train.py or as a module "
            "such as package.train, and put its arguments after --."
        )
    return _find_module_file(text, "--ddp"), text


def name_script(script: Path, module: str) -> list[str]:
    """Return the arguments with which ``python`` and offbeat's runners start the script."""
    return [MODULE_FLAG, module] if module else [str(script)]


def _find_module_file(module: str, option: str = "--module") -> Path:
    """Search the working directory and the installed packages, without running any user code."""
    first, *others = module.split(".")
    spec = None
    if first and "/" not in module:
        spec = PathFinder.find_spec(first, [os.getcwd()])
        if spec is None or spec.origin is None:  # a plain folder does not hide a package
            installed = find_spec(first)
            spec = installed if installed and (installed.origin or not spec) else spec
    for name in others:
        folders = spec.submodule_search_locations if spec else None
        spec = PathFinder.find_spec(name, list(folders)) if folders else None
    if spec is not None and spec.submodule_search_locations:
        spec = PathFinder.find_spec("__main__", list(spec.submodule_search_locations))
    if spec is None or spec.origin is None:
        raise ConfigError(
            f'{option}: there is no runnable module "{module}" in {os.getcwd()} or among the '
            "installed packages. Write it as for python -m, such as package.train, or pass a file "
            f"with {'--ddp' if option == '--ddp' else '--script'}."
        )
    return Path(spec.origin)
