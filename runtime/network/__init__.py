"""ZeroMQ between machines, for the engine and for a training loop under ``offbeat launch``."""
