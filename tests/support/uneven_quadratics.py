"""A problem without noise, on which an unstable compressor shows after some thousand steps."""

import numpy as np

from offbeat.extend import Capabilities, Task


class UnevenQuadratics(Task):
    """Each node has its own centre, whose entries have sizes from 0.1 to 10.

    The loss is the distance to the optimum, which is 1 at zero. Gradient descent is stable up to a
    rate of about 2.5.
    """

    capabilities = Capabilities(batch_invariant=True, mutates_inputs=False)

    def __init__(self, workers=16, dim=512, start=0.0):
        rng = np.random.default_rng(0)
        self.workers, self.dim = workers, dim
        self.curvature = rng.random((workers, dim)) + 0.1
        self.centre = rng.normal(size=(workers, dim)) * rng.permutation(np.logspace(-1, 1, dim))
        self.best = (self.curvature * self.centre).sum(0) / self.curvature.sum(0)
        self.start = start * rng.normal(size=dim)

    def initial(self, seed):
        return self.start.copy()

    def gradient(self, x, worker, draw):
        gradient = self.curvature[worker] * (x - self.centre[worker])
        return (gradient * (x - self.centre[worker])).mean(1) / 2, gradient

    def evaluate(self, x):
        return {"loss": float(np.linalg.norm(x - self.best) / np.linalg.norm(self.best))}
