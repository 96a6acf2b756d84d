"""``offbeat launch``: starts and supervises a training script, on one machine or on a fleet."""
