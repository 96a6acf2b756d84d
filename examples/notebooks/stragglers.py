# %% [markdown]
"""
# Which method copes with stragglers?

Sixteen workers have one or two digit classes each. Most take about a second per gradient, and two
take ten times as long.
"""

# %%
import matplotlib.pyplot as plt
import numpy as np

import offbeat

task = "logistic(digits, partition=sorted, batch=16, l2=0.001)"
fleet = offbeat.Fleet(workers=16, speeds="lognormal(0.5)", stragglers="2x10")

# %% tags=["parameters"]
seconds = 400  # simulated

# %% [markdown]
"""
* `minibatch` waits for all workers in every step.
* `pure` gives the next job to the worker that has just finished.
* `shuffled` assigns jobs in shuffled order, without a barrier.
* `rescaled` never waits, and takes larger steps for slow workers.

Each gets its best learning rate.
"""


# %%
def best(method):
    """Return the run of ``method`` with the lowest final loss."""
    settings = {"stop": {"seconds": seconds}, "seed": 1, "progress": False}
    rates = 0.02, 0.05, 0.2
    runs = [offbeat.run(task, f"{method}(lr={lr})", fleet, **settings) for lr in rates]
    return min(runs, key=lambda run: run.final["loss"])


runs = [best(method) for method in ("minibatch", "pure", "shuffled", "rescaled")]
for run in runs:
    plt.plot(run.column("time_s"), run.column("loss"), label=run.name)
plt.ylim(0.3, 1.3)
plt.xlabel("seconds")
plt.title("loss")
plt.legend()
plt.show()

# %%
for run in runs:
    print(f"{run.name:10} loss {run.final['loss']:.3f}; 0.5 after {run.time_to('loss', 0.5):.0f} s")

# %% [markdown]
"""
`pure` never waits, but ends at a higher loss, because fast workers count more in its objective.
These are the numbers of jobs per worker:
"""

# %%
figure, panels = plt.subplots(1, 2, figsize=(7.4, 2.2), sharey=True)
for axes, run in zip(panels, (runs[1], runs[2]), strict=True):
    axes.bar(np.arange(16), np.bincount(run.trace[:, 1].astype(int), minlength=16))
    axes.set(title=run.name, xlabel="worker", xticks=range(0, 16, 3))
plt.show()

# %% [markdown]
"""
For your own fleet, change one line: `speeds="trace('times.csv')"` uses measured times.
"""
