"""``DistributedOptimizer``: trains a user's own PyTorch script with any of offbeat's methods.

The script runs under torchrun or ``offbeat launch``. ``optimizer.py`` has the public class,
``loop/`` decides which rank takes which batches, ``steppers/`` has each method's step, and
``rounds/`` exchanges updates on a thread. ``torchrun/`` and ``peers/`` are the launchers' back
ends. "The training loop" in docs/architecture.md describes all folders.
"""
