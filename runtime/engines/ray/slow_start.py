"""Let a local Ray node start on a machine that is too busy for Ray's own time limit."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Any
from unittest.mock import patch

from offbeat.core.system import reserve_port

# The dashboard agent's services, which offbeat does not use.
DASHBOARD_PORTS = "dashboard_agent_listen_port", "metrics_agent_port", "metrics_export_port"
UNUSED_PORT = -1  # as Ray reports a service that is not installed


@contextmanager
def assign_agent_ports() -> Iterator[None]:
    """Tell each raylet that starts in this context the ports of its agents in advance.

    By default the agents choose their ports, and the raylet aborts unless they report them within
    15 s. No setting changes that limit, but the raylet does not wait for ports that it knows.
    This is only for retries, because it turns off Ray's metrics.
    """
    persist_port = getattr(import_module("ray._raylet"), "persist_port", None)
    node_class = import_module("ray._private.node").Node
    start_raylet = node_class.start_raylet

    def start_with_ports(node: Any, *arguments: Any, **options: Any) -> None:
        if persist_port:  # older versions assign the ports themselves
            for name in DASHBOARD_PORTS:
                persist_port(node.get_session_dir_path(), node.node_id, name, UNUSED_PORT)
            node._ray_params.runtime_env_agent_port = ports.enter_context(reserve_port("127.0.0.1"))
        start_raylet(node, *arguments, **options)

    with ExitStack() as ports, patch.object(node_class, "start_raylet", start_with_ports):
        yield
