"""What runs an experiment: loops, engines, records, checkpoints and the command line. Private."""
