"""Starts Python programs as forks of one process that has already imported torch."""
