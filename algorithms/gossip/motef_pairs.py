"""MoTEF in pairs: one partner in each round, and one reference for each partner.

M and the optimiser's step are those of "motef-auto". Two partners hold the same reference R, which
starts as the initial model. With the weight w of their edge, which is usually 1/2, they exchange

    Q = C(X - R)      X <- X + gamma w (Q_other - Q_own)      R <- R + (Q_own + Q_other) / 2
    Q = C(V)          V <- V + gamma w (Q_other - Q_own)

Each message travels during a gradient, and is applied after it. Both changes cancel within a pair,
so mixing preserves mean(X), and mean(V) = mean(M).

It departs from the paper (Islamov, Gao, Stich, ICLR 2025, arXiv:2405.20114) in three ways. They are
our own, and have no proof of convergence:

- The graph is a repeating sequence of matchings, where the paper's is fixed.
- A pair shares one reference, in place of a public copy of each partner's X.
- V has no public copy, and so no error feedback. V goes to zero at the optimum, and its compression
  error with it.

A worker therefore keeps one vector for each partner, where "motef-auto" keeps four on such a graph.
"""

from typing import Literal

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.compression.contract import Compressor, made
from offbeat.algorithms.gossip.contract import ELEMENTWISE, PairChannel
from offbeat.algorithms.gossip.motef import TYPICAL_SIZE, AutoMoTEF, MoTEF, choose_gamma
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive
from offbeat.topologies import Topology
from offbeat.topologies.matchings import find_pairing_obstacle


class PairMoTEF(AutoMoTEF):
    """The steps of "motef-auto", on channels that two partners share."""

    capabilities = ELEMENTWISE
    asynchronous = False
    _default_topology = "one-peer-hypercube"
    _may_sum_copies = False

    def __init__(self, lr: float, gamma: float, lam: float, compressor: str | Compressor) -> None:
        super().__init__(lr, gamma, lam, compressor)
        self.channels = {
            "x": PairChannel(gain=gamma, shared=True),
            "v": PairChannel(gain=gamma, shared=True, memory=False, conserved=True),
        }

    def select_topology(self, topology: Topology) -> Topology:
        """Return all of ``topology``, or raise ConfigError unless its nodes exchange in pairs."""
        if obstacle := find_pairing_obstacle(topology):
            raise ConfigError(
                "topology: motef-pairs needs a repeating sequence of rounds in which each node "
                f"has at most one partner, but {obstacle}. Leave topology out to use "
                f'"{self._default_topology}", or run "motef-auto(compressor=rotated1)" on this '
                "graph."
            )
        return topology


@ALGORITHMS.register("motef-pairs")
def motef_pairs(
    lr: Positive = 0.05,
    gamma: Positive | None = None,
    compressor: str = "rotated1",
    rate: Literal["measured", "fixed"] = "measured",
) -> MoTEF:
    """MoTEF with one bit per entry and one partner in each step. Keep the settings of DDP.

    Args:
        lr: Learning rate, in a run without an optimiser.
        gamma: Consensus step size. By default it is 1 with "rotated1", "int1" and with four bits
            or more, 0.5 with a tenth of the entries, and 0.1 with less.
        compressor: Spec string of a contractive compressor.
        rate: With "measured", the factor of the optimiser's rate follows from the gradients. With
            "fixed", it is sqrt(lam / (2 - lam)) for Adam and its relatives.
    """
    built = made(compressor)
    keeps_half = (built.alpha(TYPICAL_SIZE) or 0.0) >= 0.5 or str(built).startswith("int1")
    return PairMoTEF(lr, gamma or (1.0 if keeps_half else choose_gamma(built)), 0.1, built)
