"""``offbeat.join``: lets a user's own PyTorch training loop take part in a run."""
