"""Confine a Ray that is started on this machine to the loopback interface.

Ray has no public option for this. By default it

- finds the machine's outer address with a UDP ``connect`` to a public DNS server and listens there,
  even if it is given ``127.0.0.1``;
- starts the dashboard process with ``include_dashboard=False`` too. That process then serves only
  usage statistics, and queries cloud metadata addresses even if those are disabled;
- queries Google's metadata server on a machine with TPUs;
- writes an authentication token to ``~/.ray``.
"""

import os
import secrets
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib import import_module
from unittest.mock import patch

from offbeat.core.errors import ConfigError

# Inherited by Ray's processes. Despite its name, the first variable applies on Linux too.
ENVIRONMENT = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_USAGE_STATS_ENABLED": "0"}
_TOKEN = secrets.token_hex(32)  # one per process, because Ray caches it


@contextmanager
def loopback_only() -> Iterator[None]:
    """Make Ray nodes started in this context listen on loopback and contact no other host.

    Raises:
        ConfigError: This version of Ray lacks one of the private names that are replaced.
    """
    with ExitStack() as stack:
        stack.enter_context(override_variables(ENVIRONMENT))
        try:
            constants = import_module("ray._private.ray_constants")
            node = import_module("ray._private.node").Node
            tpu = import_module("ray._private.accelerators.tpu")
            stack.enter_context(patch.object(constants, "ENABLE_RAY_CLUSTER", False))
            stack.enter_context(patch.object(node, "start_api_server", _do_nothing))
            stack.enter_context(patch.object(tpu, "_get_tpu_metadata", _do_nothing))
        except (ImportError, AttributeError) as error:
            raise ConfigError(
                f'engine = "ray": this version of Ray cannot be confined to loopback ({error}). '
                "Install Ray 2.60, or call ray.init() yourself before the run."
            ) from None
        stack.enter_context(_token_in_memory())
        yield


@contextmanager
def _token_in_memory() -> Iterator[None]:
    """Give Ray its authentication token through the environment, so that it writes no file."""
    raylet = import_module("ray._raylet")
    loader = getattr(raylet, "AuthenticationTokenLoader", None)  # older versions have no tokens
    if loader is None or {"RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"} & set(os.environ):
        yield
        return
    # ray.init() sets the mode for good, and a later cluster would then demand this token.
    variables = {"RAY_AUTH_TOKEN": _TOKEN, "RAY_AUTH_MODE": os.environ.get("RAY_AUTH_MODE")}
    try:
        with override_variables(variables):
            loader.instance().reset_cache()
            yield
    finally:
        loader.instance().reset_cache()
        raylet.Config.initialize("")  # reads the mode again


def _do_nothing(*args: object, **options: object) -> None:
    return None


@contextmanager
def override_variables(values: Mapping[str, str | None]) -> Iterator[None]:
    """Set environment variables in this context, and restore them after it. None unsets one."""
    before = {name: os.environ.get(name) for name in values}
    _set_variables(values)
    try:
        yield
    finally:
        _set_variables(before)


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
