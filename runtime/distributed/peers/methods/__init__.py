"""The parts of DiLoCo and gossip that are specific to ``offbeat launch``."""
