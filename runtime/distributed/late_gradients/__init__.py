"""The parts of "async-allreduce" in a training loop, which its stepper puts together."""
