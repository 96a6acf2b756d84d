"""A machine's journal and emulated costs under ``offbeat launch --fleet``."""
