"""Runs a script that was written for DistributedDataParallel with another method."""
