"""Runs without a server under the virtual clock, with all nodes in one process."""
