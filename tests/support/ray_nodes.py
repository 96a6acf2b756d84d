"""Starts the nodes of a Ray cluster on a machine that other tests keep busy."""


def add_node(cluster, **options):
    """Start a node, which is the head if it is the first.

    A raylet aborts if its agent needs more than 15 s for its imports. As in offbeat's own start of
    Ray, that timeout is retried once.
    """
    try:
        return cluster.add_node(**options)
    except Exception as error:
        if "timed out during startup" not in str(error):
            raise
    return cluster.add_node(**options)
