"""Gossip experiments over ``torch.distributed``: one node per rank, in chunks of rounds."""
