"""Custom graphs: from networkx, time-varying, from a mixing matrix, and from a file.

python examples/own_graph.py
"""

from pathlib import Path

import networkx as nx
import numpy as np

import offbeat

stop = {"steps": 300}
# [networkx]
graph = nx.barbell_graph(5, 2)  # two cliques of five nodes, joined by a path of two
print(offbeat.run("quadratic", "dsgt(lr=0.2)", 12, graph, stop=stop))
# [varying]
matchings = [nx.Graph([(0, 1), (2, 3), (4, 5)]), nx.Graph([(1, 2), (3, 4), (5, 0)])]
print(offbeat.run("quadratic", "dsgd", 6, matchings, stop=stop))
print(offbeat.run("quadratic", "dsgd", 6, lambda k: nx.gnp_random_graph(6, 0.3, seed=k), stop=stop))
# [matrix]
w = np.array([[0.5, 0.5, 0.0], [0.5, 0.25, 0.25], [0.0, 0.25, 0.75]])  # w[i, j]: i's weight on j
print(offbeat.run("quadratic", "dsgt(lr=0.2)", 3, w, stop=stop))
# [file]
Path("runs").mkdir(exist_ok=True)
Path("runs/racks.txt").write_text("berlin paris\nparis rome\nrome berlin\nrome oslo\n")
print(offbeat.run("quadratic", "dsgt(lr=0.2)", 4, "file('runs/racks.txt')", stop=stop))
# [end]
