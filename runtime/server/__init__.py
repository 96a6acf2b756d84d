"""Parameter-server runs: the training loop and the job schedulers for each kind of clock."""
