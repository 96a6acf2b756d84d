"""Runs without a server under the real clock: the nodes' processes, their driver and replays."""
