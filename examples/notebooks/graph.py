# %% [markdown]
"""
# Gossip on a custom graph

The graph is the marriage network of Florentine families around 1430. Each family is a node with one
or two digit classes, and learns the others by gossip with its neighbours.
"""

# %%
import matplotlib.pyplot as plt
import networkx as nx

import offbeat
from offbeat.topologies import from_networkx, spectral_gap

florence = nx.florentine_families_graph()

# %% tags=["parameters"]
rounds = 300


# %%
def gap(graph):
    """Return the spectral gap: one round leaves at most 1 - gap of the nodes' disagreement."""
    return spectral_gap(from_networkx(graph).matrix())


print(f"{len(florence)} families, {florence.size()} marriages, spectral gap {gap(florence):.3f}")

# %% [markdown]
"""
**Which new edge would help most?** A spectral gap takes a millisecond to compute, so we try all.
"""


# %%
def add_link(link):
    """Return the graph with one more edge."""
    graph = florence.copy()
    graph.add_edge(*link)
    return graph


link = max(nx.non_edges(florence), key=lambda link: gap(add_link(link)))
print(f"{' and '.join(sorted(link))}: spectral gap {gap(add_link(link)):.3f}")

# %% [markdown]
"""
**How much does it help?** Under D-SGD, the new edge brings the nodes' models a little closer
together. Gradient tracking, `dsgt`, also sends an estimate of the average gradient, and does better
without it.
"""


# %%
def gossip(method, graph):
    """Run a method on a graph, with non-IID data."""
    task = "logistic(digits, partition=sorted, batch=16, l2=0.001)"
    settings = {"stop": {"steps": rounds}, "record": {"nodes": True}, "progress": False}
    return offbeat.run(task, f"{method}(lr=0.3)", len(graph), graph, **settings)


runs = {
    "dsgd": gossip("dsgd", florence),
    "dsgd, one link more": gossip("dsgd", add_link(link)),
    "dsgt": gossip("dsgt", florence),
}
for name, run in runs.items():
    plt.plot(run.column("step"), run.column("consensus"), label=name)
plt.xlabel("rounds")
plt.title("consensus distance")
plt.legend()
plt.show()

# %% [markdown]
"""
Poorly connected nodes learn less. This is the final loss of each node's own model:
"""

# %%
at = nx.kamada_kawai_layout(florence)
figure, panels = plt.subplots(1, 2, figsize=(7.4, 3.4))
for axes, name in zip(panels, ("dsgd", "dsgt"), strict=True):
    look = {"node_color": runs[name].rows[-1]["node_loss"], "vmin": 0.3, "vmax": 1.0}
    nx.draw_networkx_edges(florence, at, ax=axes, edge_color="#707070")
    spots = nx.draw_networkx_nodes(florence, at, ax=axes, node_size=90, cmap="viridis", **look)
    above = {family: (x, y + 0.12) for family, (x, y) in at.items()}
    nx.draw_networkx_labels(florence, above, ax=axes, font_size=7)
    axes.set(title=name)
    axes.axis("off")
figure.colorbar(spots, ax=panels, shrink=0.7)
plt.show()
