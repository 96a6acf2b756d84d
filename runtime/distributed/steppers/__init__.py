"""What a step of a training loop does, for each kind of method."""
