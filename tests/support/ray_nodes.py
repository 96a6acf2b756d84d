"""Starts the nodes of a Ray cluster on a machine that other tests keep busy."""

from unittest.mock import patch

from offbeat.runtime.engines.ray.slow_start import assign_agent_ports
from offbeat.runtime.engines.ray.start import kill_unfinished_node


def retry_start(start, *arguments, **options):
    """Return the result of a function that starts a node.

    A raylet aborts if its agent needs more than 15 s for its imports. As in offbeat's own start of
    Ray, the retry avoids that limit.
    """
    try:
        return start(*arguments, **options)
    except Exception as error:
        kill_unfinished_node(error)
        if "timed out during startup" not in str(error):
            raise
    with assign_agent_ports():
        return start(*arguments, **options)


def add_node(cluster, **options):
    """Start a node, which is the head if it is the first.

    Ray's exit handlers would keep the node after its shutdown. A forked child of a later test drops
    them, and crashes in the node's destructor. ``shutdown_at_exit=False`` avoids that too, but then
    the node outlives a killed test.
    """
    with patch("ray._private.node.Node._register_shutdown_hooks"):
        return retry_start(cluster.add_node, **options)
