"""DeMo: workers send the largest DCT coefficients of their momenta; the server steps by signs.

Peng, Chen, Su, Quesnelle, Kingma, Liu, DeMo: Decoupled Momentum Optimization, ICLR 2026
(arXiv:2411.19870).

    m_i <- beta m_i + g_i ;  q_i = T' TopK(T m_i) ;  m_i <- m_i - q_i ;  x <- x - lr sign(mean q_i)

T is the discrete cosine transform (DCT). The first three steps run on the workers, whose momentum
is the compression error. For one worker and one vector this matches the authors' code
(bloc97/DeMo). Departures:

* The authors keep 32 coefficients of each 64 x 64 tile of a matrix. Here all of x is transformed in
  runs of 64, so that any task can be trained, and the default of 4 per run is eight times as dense.
  ``k=1`` is twice as dense.
* The authors divide a coefficient's sum by the number of its senders. Here it is divided by n,
  because a server method sees decoded updates and not which coefficients they were made of.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Server, Update
from offbeat.algorithms.server.local_sgd import windows
from offbeat.algorithms.server.method import BarrierMean, Method, Rule, StepSize
from offbeat.core.registry import Positive, PositiveInt, Share


@dataclass
class OnlySigns(Rule):
    """Replaces the update by its elementwise sign."""

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        return np.sign(g)


@ALGORITHMS.register("demo")
def demo(lr: Positive = 0.001, *, beta: Share = 0.999, k: PositiveInt = 4) -> Method:
    """DeMo: decoupled momentum with DCT top-k compression and a sign step.

    Args:
        lr: Learning rate of the sign step.
        beta: Decay of the workers' momenta.
        k: Number of DCT coefficients kept in each block of 64.
    """
    method = Method(windows(math.inf), [BarrierMean(), OnlySigns(), StepSize(lr)])
    default_work = f'compressed("dct(topk({k}, chunk=64), 64)", feedback="ef14(decay={beta})")'
    method.compatible_work = (default_work, "compressed")
    return method
