"""A user's PyTorch model, loss and data set as a task."""
