"""What all kinds of run share: the main loop's base class, records, checkpoints and folders."""
