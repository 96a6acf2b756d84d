"""A training loop under ``offbeat launch``: machines that exchange over ZeroMQ, and may be lost."""
