"""The training loop: which rank takes which batches, and where all ranks wait for each other.

A *step of the run* is one pass of the script's outer loop, with one call of
``optimizer.batches()``. Every rank passes through every step of the run. But a fast rank may take
several optimiser steps in it, and a slow rank none. The batches for one optimiser step are a
*share*.
"""
