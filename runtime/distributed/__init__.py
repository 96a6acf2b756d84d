"""Gossip over ``torch.distributed``: the transport, its node, and ``DistributedOptimizer``."""
