"""Divides batches and epochs among machines that may fail and rejoin."""
