"""``offbeat launch --fleet``: one driver that starts, watches and records all machines of a run."""
