"""RelaySGD: on a tree, workers relay sums of models instead of averaging them.

With y_i the model after a local step, and k ranging over the neighbours of i:

    m_ij = y_i + sum_{k != j} m_ki           c_ij = 1 + sum_{k != j} c_ki           sent to j
    x_i  = (y_i + sum_k m_ki + (n - 1 - sum_k c_ki) x_0) / n

Every model reaches every worker with weight 1/n, late by its distance, so differences between the
workers' data cause no bias. A step spreads slowly, so the best learning rate is several times that
of all-reduce. On two trees, the even coordinates use the first and the odd ones the second.

The initial model x_0 stands in for models that have not arrived yet. Once all could have arrived,
the worker's previous model stands in for those that were lost, as the authors do for lossy links.

Vogels, He, Koloskova, Lin, Karimireddy, Stich, Jaggi, RelaySum for Decentralized Deep Learning on
Heterogeneous Data, NeurIPS 2021 (arXiv:2110.04175). We follow the authors' code (epfml/relaysgd).
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import Gossip, NeighbourChannel, Node, TaskView
from offbeat.core.registry import Positive
from offbeat.core.tensors import get_namespace
from offbeat.topologies import Topology
from offbeat.topologies.trees import find_spanning_trees, measure_height

CHANNELS = {"sum 0": 0, "count 0": 0, "sum 1": 1, "count 1": 1}  # and the tree of each


class RelaySGD(Gossip):
    """RelaySGD: exact but delayed averaging over a spanning tree, or over two binary trees.

    Args:
        lr: Learning rate.
    """

    asynchronous = False
    optimizer_use = "step"

    def __init__(self, lr: Positive = 0.1) -> None:
        super().__init__(dict.fromkeys(CHANNELS, NeighbourChannel()))
        self.lr = lr

    def select_topology(self, topology: Topology) -> Topology:
        """Return the topology's own trees, or else a spanning tree of it."""
        return find_spanning_trees(topology)

    def setup(self, topology: Topology, task: TaskView) -> None:
        self._topology = topology
        self._tree_count = min(len(topology.trees), task.dim)
        self._max_distance = 2 * max(map(measure_height, topology.trees))

    def init(self, node: Node) -> None:
        node.steps = 0
        node.stand_in = node.x

    def compose_message(
        self, node: Node, channel: str, sender: int, receiver: int
    ) -> NDArray | None:
        """Return the sum, or the number, of the models on the sender's side of a tree's edge."""
        tree = CHANNELS[channel]
        if not node.steps or tree >= self._tree_count:
            return None
        parents = self._topology.trees[tree]
        if parents[sender] != receiver and parents[receiver] != sender:
            return None
        own = node.x[tree :: self._tree_count]
        if channel.startswith("count"):
            own = get_namespace(own).ones_like(own[:1])
        relayed = [m for k, m in node.get_messages(channel).items() if k != receiver]
        return sum(relayed, own)

    def ask(self, node: Node) -> NDArray:
        """Average the relayed models, and return where the next gradient is computed."""
        n = self._topology.n
        x = get_namespace(node.x).empty_like(node.x)
        for tree in range(self._tree_count):
            part = slice(tree, None, self._tree_count)
            total = sum(node.get_messages(f"sum {tree}").values(), node.x[part])
            missing = n - 1 - sum(node.get_messages(f"count {tree}").values())
            x[part] = (total + missing * node.stand_in[part]) / n
        node.x = x
        if node.steps >= self._max_distance:
            node.stand_in = x
        return x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Take a local step."""
        node.x = node.x - self.lr * gradient
        node.steps += 1


relaysgd = ALGORITHMS.register("relaysgd")(RelaySGD)
