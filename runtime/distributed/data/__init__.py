"""Which samples the batches of a training loop have."""
