"""Gossip runs: simulated under the virtual clock, or live in processes that a driver watches."""
