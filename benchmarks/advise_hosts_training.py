"""The unchanged DDP script of ``advise_hosts.py``. Rank 0 prints its own time for a step.

python advise_hosts_training.py WIDTH STEP_SECONDS TIMED_STEPS
"""

import sys
import time

import torch
import torch.distributed as dist
from real_size_training import WARM_STEPS, SleepingModel
from torch.nn.parallel import DistributedDataParallel

width, step_s, steps = int(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3])
dist.init_process_group("gloo")
model = DistributedDataParallel(SleepingModel(width))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
ends_s = []
for _ in range(WARM_STEPS + steps):
    optimizer.zero_grad()
    model(step_s).backward()
    optimizer.step()
    ends_s.append(time.monotonic())
if dist.get_rank() == 0:
    print(f"mean step: {(ends_s[-1] - ends_s[WARM_STEPS - 1]) / steps} s", flush=True)
dist.destroy_process_group()
