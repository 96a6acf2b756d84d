"""The script that ``churn.py`` runs on each machine: CONTENDER FOLDER STEPS EXTRA_PARAMETERS."""

import json
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from race_cluster import SUBNET, prepare_rank
from race_problems import PROBLEMS, compute_loss, scale_rate
from torch.utils.data import DataLoader, TensorDataset

import offbeat

PROBLEM = PROBLEMS["long transformer"]
MACHINES = 8
STEP_S = 0.2  # to which a forward pass is stretched, as if it were that of a large model on a GPU
SAVE_STEPS = 5  # between two checkpoints of DDP
LIGHTHOUSE = f"{SUBNET}.254:29510"
TORCHFT_TIMEOUT = timedelta(seconds=2)  # its default is a minute


class Machine:
    """The model and the data, and a function for each way of training them."""

    def __init__(self, index: int, folder: Path, steps: int, extra: int) -> None:
        self.index, self.folder, self.steps = index, folder, steps
        self.train_set, self.held_out = (TensorDataset(*one) for one in torch.load(folder / "text"))
        self.model = PROBLEM.build_model(seed=0)
        if extra:
            self.model.extra = torch.nn.Parameter(torch.zeros(extra))
        self.optimizer = PROBLEM.build_optimizer(self.model.parameters(), PROBLEM.lr)
        self.order = torch.randperm(len(self.train_set), generator=torch.Generator().manual_seed(0))
        self.report(pid=os.getpid())

    def report(self, **fields: float) -> None:
        with (self.folder / "events.jsonl").open("a") as file:
            print(json.dumps({"machine": self.index, "s": time.monotonic(), **fields}), file=file)

    def set_rate(self, step: float) -> None:
        rate = PROBLEM.lr * scale_rate(step, self.steps, PROBLEM.warmup_share)
        self.optimizer.param_groups[0]["lr"] = rate

    def get_batch(self, step: int) -> tuple[torch.Tensor, ...]:
        first = (step * MACHINES + self.index) * PROBLEM.batch
        return self.train_set[self.order[(first + torch.arange(PROBLEM.batch)) % len(self.order)]]

    def compute_gradient(self, model: torch.nn.Module, batch: tuple[torch.Tensor, ...]) -> None:
        end_s = time.monotonic() + STEP_S
        loss = compute_loss(model(batch[0]), batch[1])
        if hasattr(self.model, "extra"):
            loss = loss + 1e-9 * self.model.extra.sum()
        time.sleep(max(end_s - time.monotonic(), 0))
        loss.backward()

    @torch.no_grad()
    def report_loss(self) -> None:
        inputs, targets = self.held_out.tensors
        self.report(loss=float(compute_loss(self.model(inputs), targets)))

    def train_with_offbeat(self) -> None:
        dist.init_process_group("gloo")
        optimizer = offbeat.DistributedOptimizer(self.model, self.optimizer, "async-allreduce")
        sampler = offbeat.SharedBatchSampler(self.train_set, PROBLEM.batch)
        loader = DataLoader(self.train_set, batch_sampler=sampler)
        for step in range(optimizer.run_step, self.steps):
            self.set_rate(step)
            for batch in optimizer.batches(loader):
                optimizer.zero_grad()
                self.compute_gradient(self.model, batch)
                optimizer.step()
                self.report(step=step + 1)
        optimizer.close()

    def get_state(self) -> dict:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state(self, state: dict) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])

    def train_with_ddp(self) -> None:
        # The agent's store outlasts a restart, and still has the addresses of the dead ranks.
        store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        own = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
        dist.init_process_group("gloo", store=own, rank=self.index, world_size=MACHINES)
        path, first = self.folder / "checkpoint", 0
        if path.exists():
            first, state = torch.load(path)
            self.load_state(state)
        model = torch.nn.parallel.DistributedDataParallel(self.model)
        for step in range(first, self.steps):
            self.set_rate(step)
            self.optimizer.zero_grad()
            self.compute_gradient(model, self.get_batch(step))
            self.optimizer.step()
            self.report(step=step + 1)
            if self.index == 0 and (step + 1) % SAVE_STEPS == 0:
                torch.save((step + 1, self.get_state()), path.with_suffix(".new"))
                path.with_suffix(".new").rename(path)

    def train_with_torchft(self) -> None:
        import torchft
        from torchft.checkpointing.pg_transport import PGTransport

        address = f"{SUBNET}.{self.index + 1}"
        store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
        group = torchft.ProcessGroupGloo(TORCHFT_TIMEOUT)
        manager = torchft.Manager(
            group,
            self.load_state,
            self.get_state,
            min_replica_size=MACHINES // 2 + 1,
            timeout=TORCHFT_TIMEOUT,
            rank=0,
            world_size=1,
            store_addr=address,
            store_port=store.port,
            lighthouse_addr=f"http://{LIGHTHOUSE}",
            replica_id=f"m{self.index}",
            hostname=address,
            checkpoint_transport=PGTransport(group, TORCHFT_TIMEOUT, torch.device("cpu")),
            init_sync=False,
        )
        while manager.batches_committed() < self.steps * MACHINES:
            manager.start_quorum()
            self.optimizer.zero_grad()
            self.compute_gradient(self.model, self.get_batch(manager.current_step()))
            # The hook of torchft 0.2's DDP fails an assertion on every survivor of a kill.
            gradients = [p.grad for p in self.model.parameters()]
            mean = torch.nn.utils.parameters_to_vector(gradients)
            manager.allreduce(mean).wait()
            if manager.should_commit():
                torch.nn.utils.vector_to_parameters(mean, gradients)
                before = manager.batches_committed() - manager.num_participants()
                self.set_rate(before / MACHINES)
                self.optimizer.step()
                self.report(step=manager.batches_committed() / MACHINES)


def main() -> None:
    contender, folder, steps, extra = sys.argv[1:]
    index = int(os.environ.get("MACHINE") or os.environ["RANK"])
    if "OFFBEAT_LAUNCH" not in os.environ:  # that launcher is in the machine's namespace already
        prepare_rank(index)
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    machine = Machine(index, Path(folder), int(steps), int(extra))
    getattr(machine, f"train_with_{contender}")()
    machine.report_loss()


if __name__ == "__main__":
    main()
