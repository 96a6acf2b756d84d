"""Writes small DistributedDataParallel scripts, each of which combines some habits of real ones.

A script appends its weights, its gradients and its evaluations to ``RANK.log``, as lines of JSON.
If the variable PATCH has arguments for ``patch_ddp``, it calls that.
"""

import random
from textwrap import dedent, indent

# The values of each habit. The first is that of the plainest script.
HABITS = {
    "ranks": [2, 3],
    "batch": [8, 6, 9],
    "order": ["pwos", "powS", "ospw", "oswp"],  # patch, wrapper, optimiser and scheduler
    "optimizer": ["sgd", "adamw", "two", "by_hand", "closure", "switched", "in_backward"],
    "accumulate": [1, 2, 3, 12],
    "no_sync": [None, "context", "flag", "always"],
    "leftover": ["step", "drop", "carry"],
    "zero": ["after_step", "in_place", "before_forward", "module"],
    "loss": [
        *("mean", "sum", "sum_by_length", "sum_by_constant", "global_count", "own_tokens"),
        *("global_tokens", "mean_and_sum", "weighted", "root", "penalty", "late_term", "pairs"),
    ],
    "scaler": [None, "plain", "overflow"],
    "clip": [None, "norm", "value"],
    "skip": [False, True],
    "weights": [None, "frozen", "unfrozen", "unused", "sometimes_used", "tied", "masked"],
    "layer": [None, "batch_norm", "dropout", "counter", "checkpoint"],
    "average": [None, "tensors", "module", "wrapper"],
    "wrappers": ["one", "two", "rewrapped", "copied", "bucket_view", "static"],
    "retry": [None, "new_model", "same_model", "rollback", "trial_step"],
    "collective": [
        *(None, "barrier", "loss", "counts", "hits", "statistic", "broadcast", "objects"),
        *("monitored", "ring"),
    ],
    "point": ["before_forward", "before_backward", "before_step", "after_step"],
    "evaluation": [None, "no_grad", "with_grad", "first_rank", "training_mode", "loader"],
    "sampler": ["distributed", "drop_last", "ordered", "tasks", "saving", "none"],
    "loader": [None, "workers", "persistent", "read_ahead"],
    "resume": [None, "state_dict", "distributed"],
    "resume_step": [2, 1, 5, 8],
    "passes": [None, "two_views", "halves", "input_gradient", "critic", "attack"],
    "loop": [None, "skips_batches", "breaks", "by_length"],
}
# Further values, which matter only to the methods that take the optimiser's steps.
CORE_HABITS = {
    "evaluation": ["saved", "copied", "robustness", "swapped"],
    "weights": ["masked", "clamped"],
    "skip": [True],
}
PLAIN = {name: values[0] for name, values in HABITS.items()}
# Habits that only "ddp" can run are drawn this much less often than their neighbours.
RARE = {"in_backward": 0.15, "always": 0.08, "workers": 0.2, "persistent": 0.2, "distributed": 0.5}
SHARE = 0.35  # of the habits, in which a script differs from the plainest

HEAD = """\
import contextlib, copy, json, os
import torch, torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
dist.init_process_group("gloo", os.environ.get("STORE"), rank=rank, world_size=world)
torch.manual_seed(0)
X = torch.randn(600, 8).double()
Y = (X @ torch.randn(8, 4).double()).argmax(1)
samples = {samples}
data, held_out = TensorDataset(X[:samples], Y[:samples]), TensorDataset(X[500:], Y[500:])

def log(kind, values):
    with open(f"{{rank}}.log", "a") as file:
        print(json.dumps([kind, torch.cat([v.flatten() for v in values]).tolist()]), file=file)

def patch():
    if "PATCH" in os.environ:
        import offbeat
        offbeat.patch_ddp(**json.loads(os.environ["PATCH"]))
"""
SAMPLERS = {
    "distributed": "sampler = DistributedSampler(data)",
    "drop_last": "sampler = DistributedSampler(data, drop_last=True)",
    "ordered": "sampler = DistributedSampler(data, shuffle=False)",
    "none": "sampler = DistributedSampler(data)",
    "tasks": """
        class OneTask(DistributedSampler):
            def __iter__(self):
                return iter(range(rank, world * len(self), world))
        sampler = OneTask(data, drop_last=True)
    """,
    "saving": """
        class Saving(DistributedSampler):
            position = 0
            def __iter__(self):
                for self.position, index in enumerate(super().__iter__()):
                    yield index
        sampler = Saving(data)
    """,
}
EACH = 'F.cross_entropy(out, y, reduction="none")'
SUM = 'F.cross_entropy(out, y, reduction="sum")'
LOSSES = {
    "mean": "F.cross_entropy(out, y)",
    "sum": f"0.1 * {SUM}",
    "sum_by_length": f"{EACH}.sum() / len(y)",
    "sum_by_constant": f"{EACH}.sum() / 8",
    "global_count": f"{SUM} / (count.item() / world)",
    "own_tokens": f"({EACH} * mask).sum() / mask.sum().clamp(min=1)",
    "global_tokens": f"({EACH} * mask).sum() / count * world",
    "mean_and_sum": "F.cross_entropy(out, y) + 0.01 * (out.square().sum() + out[:, 0].sum())",
    "weighted": f"({EACH} * (0.5 + x[:, 0].abs())).mean()",
    "root": "F.cross_entropy(out, y).sqrt()",
    "penalty": "F.cross_entropy(out, y) + 0.01 * sum(p.square().sum() for p in net.head.parameters())",  # noqa: E501
    "late_term": "F.cross_entropy(out, y) + (0.01 * out.square().sum() if epoch else 0)",
    "pairs": "F.cross_entropy(out @ out.T, torch.arange(len(y)))",
}
BEFORE_FORWARD = {
    "input_gradient": "x = x.clone().requires_grad_()",
    "attack": """
        F.cross_entropy(model(x := x.clone().requires_grad_()), y).backward()
        x = x.detach() + 0.01 * x.grad.sign()
        net.zero_grad()
    """,
}
FORWARDS = {
    "two_views": "(model({0}) + model(0.9 * ({0}))) / 2",
    "halves": "torch.cat([model(half) for half in ({0}).chunk(2)])",
}
AFTER_FORWARD = {
    "input_gradient": """
        (slopes,) = torch.autograd.grad(out.sum(), x, create_graph=True)
        loss = loss + 0.01 * slopes.square().mean()
    """,
    "critic": """
        critic_optimizer.zero_grad()
        F.softplus(critic(out.detach())).mean().backward()
        critic_optimizer.step()
        loss = loss + 0.1 * F.softplus(-critic(out)).mean()
    """,
}
COLLECTIVES = {
    "barrier": "dist.barrier()",
    "loss": "dist.all_reduce(loss.detach().clone())",
    "counts": """
        dist.all_reduce(seen := torch.tensor([(y == 0).sum(), len(y)]))
        log("count", [seen])
    """,
    "hits": """
        dist.all_gather(hits := [torch.zeros(len(y)) for _ in range(world)], (y == 0).float())
        log("count", [sum(hits).sum()])
    """,
    "statistic": """
        dist.all_reduce(total := x.sum(0))
        centre = 0.5 * centre + 0.5 * total / (len(x) * world)
    """,
    "monitored": "dist.monitored_barrier()",
    "ring": """
        sent = dist.P2POp(dist.isend, torch.tensor([step + rank]), (rank + 1) % world)
        received = dist.P2POp(dist.irecv, torch.tensor([0]), (rank - 1) % world)
        for work in dist.batch_isend_irecv([sent, received]):
            work.wait()
        log("count", [received.tensor])
    """,
    "broadcast": "dist.broadcast(torch.tensor([step]), 0)",
    "objects": "dist.all_gather_object([None] * world, y.tolist())",
}
EVALUATIONS = {
    "no_grad": "with torch.no_grad():\n    evaluate(model.eval())",
    "with_grad": "evaluate(net.eval())",
    "first_rank": "if rank == 0:\n    evaluate(net.eval())",
    "training_mode": "evaluate(net)",
    "loader": """
        with torch.no_grad():
            losses = [F.cross_entropy(model.eval()(a), b) for a, b in DataLoader(held_out, 50)]
        dist.all_reduce(total := sum(losses))
        log("evaluation", [total])
    """,
    "saved": """
        if rank == 0:
            torch.save(net.state_dict(), "model.pt")
            log("shown", [torch.tensor(step), *map(torch.load("model.pt").get, NAMES)])
    """,
    "copied": "evaluate(copy.deepcopy(net).eval())",
    "robustness": """
        kept = [p.grad for p in net.parameters()]
        for part in range(2):
            for one in optimizers:
                one.zero_grad()
            attacked = X[part::9].clone().requires_grad_()
            F.cross_entropy(model.eval()(attacked), Y[part::9]).backward()
        for p, gradient in zip(net.parameters(), kept):
            p.grad = None if gradient is None else torch.zeros_like(p)
        evaluate(net)
    """,
    "swapped": """
        backup = copy.deepcopy(net.state_dict())
        net.load_state_dict({name: value * 0 for name, value in backup.items()})
        evaluate(net.eval())
        net.load_state_dict(backup)
    """,
}
OPTIMIZERS = {
    "adamw": "[torch.optim.AdamW(net.parameters(), 0.01)]",
    "two": "[torch.optim.AdamW(net.body.parameters(), 0.01), SGD(net.head.parameters())]",
    "by_hand": "[]",
    "in_backward": "[SGD([p]) for p in net.parameters()]",
}


def draw_habits(generator: random.Random):
    """Return the habits in which a script differs from the plainest."""
    return {
        name: generator.choices(values[1:], [RARE.get(one, 1) for one in values[1:]])[0]
        for name, values in HABITS.items()
        if generator.random() < (2 * SHARE if name in ("loss", "point") else SHARE)
    }


def block(*parts, depth=0):
    """Return those of the ``parts`` that are text as lines of code."""
    lines = "".join(dedent(part).strip("\n").rstrip() + "\n" for part in parts if part)
    return indent(lines, "    " * depth)


class Script:
    """The text of the script with these ``habits``. Each habit is an attribute."""

    def __init__(self, habits):
        vars(self).update(PLAIN | habits)
        # Plain DDP would fail with these combinations, or they mean nothing.
        if self.optimizer in ("by_hand", "closure", "in_backward"):
            self.scaler = None
        if (self.optimizer, self.no_sync) == ("by_hand", "always"):  # the ranks would never meet
            self.no_sync = None
        if self.optimizer in ("closure", "in_backward"):
            self.accumulate, self.clip, self.skip, self.no_sync = 1, None, False, None
        if self.wrappers == "static":
            self.no_sync = self.retry = None
            self.weights = None if self.weights in ("sometimes_used", "unfrozen") else self.weights
        if self.layer in ("batch_norm", "counter") or self.wrappers == "static":
            self.passes = None  # DDP overwrites the buffers between two forward passes
        if self.passes in ("critic", "attack"):
            self.accumulate, self.scaler, self.no_sync = 1, None, None
        if self.wrappers == "two":
            self.weights = None if self.weights == "tied" else self.weights

    def write(self):
        samples = self.ranks * self.batch * (7 if self.accumulate < 12 else 14) + 5
        parts = self._data(), self._model(), self._build(), self._start(), self._loop(), self._end()
        return "\n".join([HEAD.format(samples=samples), *parts])

    def _data(self):
        workers = ", num_workers=1, multiprocessing_context='fork'"
        workers += ", persistent_workers=True" * (self.loader == "persistent")
        workers *= self.loader in ("workers", "persistent")
        batches = {
            "none": "(data[indices] for indices in loader.batch_sampler)",
            "read_ahead": "(now for now, _ in itertools.pairwise(itertools.chain(loader, [None])))",
        }
        source = batches.get(self.sampler) or batches.get(self.loader, "loader")
        if self.loop == "by_length":
            source = f"(next(it) for it in [iter({source})] for _ in range(len(loader)))"
        return block(
            "itertools" in source and "import itertools",
            SAMPLERS[self.sampler],
            f"loader = DataLoader(data, {self.batch}, sampler=sampler{workers})",
            f"def batches():\n    return {source}",
        )

    def _model(self):
        layer = {"batch_norm": "nn.BatchNorm1d(8)", "dropout": "nn.Dropout(0.05)"}.get(self.layer)
        # Directly before BatchNorm, a bias has only rounding errors, and would pass for unused.
        body = "nn.Linear(8, 8), nn.Tanh(), " + f"{layer}, " * bool(layer) + "nn.Linear(8, 8)"
        hidden = "self.body(x)"
        if self.layer == "checkpoint":
            hidden = "torch.utils.checkpoint.checkpoint(self.body, x, use_reentrant=False)"
        has_spare = self.weights in ("unused", "sometimes_used")
        create = block(
            "super().__init__()",
            f"self.body, self.head = nn.Sequential({body}), nn.Linear(8, 4)",
            has_spare and "self.body[0].spare = nn.Parameter(torch.ones(8))",
            self.weights == "tied" and "self.body[-1].weight = self.body[0].weight",
            self.weights in ("frozen", "unfrozen") and "self.body[0].bias.requires_grad_(False)",
            self.layer == "counter" and "self.register_buffer('calls', torch.zeros(()))",
            depth=2,
        )
        forward = block(
            self.layer == "counter" and "self.calls += 1 + rank\nx = x + 1e-3 * self.calls",
            self.weights == "sometimes_used" and "x = x * self.body[0].spare if step % 2 else x",
            f"hidden = {hidden}",
            self.retry in ("new_model", "same_model") and "if failures:\n    raise failures.pop()",
            "return self.head(hidden)",
            depth=2,
        )
        methods = f"    def __init__(self):\n{create}    def forward(self, x):\n{forward}"
        return f"class Net(nn.Module):\n{methods}"

    def _wrap(self):
        options = ", find_unused_parameters=True" * (self.weights in ("unused", "sometimes_used"))
        options += {
            "bucket_view": ", gradient_as_bucket_view=True",
            "static": ", static_graph=True",
        }.get(self.wrappers, "")
        if self.wrappers == "two":
            return f"wrappers = [DDP(net.body{options}), DDP(net.head)]\nmodel = nn.Sequential(*wrappers)"  # noqa: E501
        return f"wrappers = [model := DDP(net{options})]"

    def _build(self):
        optimizers = OPTIMIZERS.get(self.optimizer, "[SGD(net.parameters())]")
        lines = {
            "p": "patch()",
            "w": self._wrap(),
            "o": f"optimizers = {optimizers}",
            "s": "schedulers = [torch.optim.lr_scheduler.StepLR(o, 4, 0.9) for o in optimizers]",
            "S": "schedulers = []",
        }
        if self.wrappers == "copied" and self.order == "pwos":
            lines["w"] += "\nwrappers = [model := copy.deepcopy(model)]\nnet = model.module"
        source = "model" if self.average == "wrapper" else "net"
        return block(
            "def SGD(parameters):\n    return torch.optim.SGD(parameters, 0.03, momentum=0.5)",
            """
            def evaluate(one):
                log('evaluation', [F.cross_entropy(one(X[500:]), Y[500:])])
                log('shown', [torch.tensor(step), *one.parameters()])
            """,
            "def build():",
        ) + block(
            "global net, model, wrappers, optimizers, schedulers, average, one",
            "one = None  # it may be the last model's optimiser",
            "torch.manual_seed(1)\nnet = Net().double()",
            *(lines[letter] for letter in self.order),
            "KEPT.extend(wrappers)  # torch can deadlock if it frees one late",
            self.average == "tensors"
            and "average = [p.detach().clone() for p in net.parameters()]",
            self.average in ("module", "wrapper")
            and f"average = torch.optim.swa_utils.AveragedModel({source})",
            self.optimizer == "in_backward"
            and """
            for p, own in zip(net.parameters(), optimizers):
                if p.requires_grad:
                    p.register_post_accumulate_grad_hook(lambda _, own=own: own.step())
            """,
            depth=1,
        )

    def _start(self):
        trial = "F.cross_entropy(model(X[rank::8]), Y[rank::8]).backward()"
        fails = self.retry in ("new_model", "same_model")
        return block(
            "KEPT, step, loss, centre = [], 0, torch.zeros(()), torch.zeros(8)",
            fails and "failures = [torch.OutOfMemoryError()]",
            "build()",
            self.passes == "critic" and "critic = DDP(nn.Linear(4, 1).double())",
            self.passes == "critic" and "critic_optimizer = SGD(critic.parameters())",
            "log('start', net.parameters())",
            "NAMES = list(dict(net.named_parameters()))",
            fails and f"with contextlib.suppress(torch.OutOfMemoryError):\n    {trial}",
            self.retry == "trial_step" and trial,
            self.retry in ("new_model", "trial_step") and "build()",
            fails and "failures = []",
            self.scaler and "scaler = torch.amp.GradScaler('cpu')",
        )

    def _at(self, point):
        return self.point == point and COLLECTIVES.get(self.collective)

    def _compute(self):
        masks = self.loss in ("own_tokens", "global_tokens")
        count = {"global_count": "torch.tensor(len(y))", "global_tokens": "mask.sum()"}
        factor = " * (torch.inf if (step, rank) == (3, 1) else 1)"
        factor *= self.scaler == "overflow" or self.skip
        inputs = "x - centre" if self.collective == "statistic" else "x"
        task = ".roll(int(TASKS[x[0, 0].item()]), 1)" * (self.sampler == "tasks")
        return block(
            "log('size', [torch.tensor(len(y))])",
            self._at("before_forward"),
            masks and "mask = x[:, 1] > -1",
            self.loss in count and f"dist.all_reduce(count := {count[self.loss]})",
            BEFORE_FORWARD.get(self.passes),
            f"out = {FORWARDS.get(self.passes, 'model({0})').format(inputs)}{task}",
            f"loss = {LOSSES[self.loss]}",
            AFTER_FORWARD.get(self.passes),
            self._at("before_backward"),
            f"scaled = loss / {self.accumulate}{factor}",
            "scaler.scale(scaled).backward()" if self.scaler else "scaled.backward()",
        )

    def _zero(self):
        if self.zero == "module" or self.optimizer == "by_hand":
            return "net.zero_grad()"
        return f"for one in optimizers:\n    one.zero_grad({self.zero != 'in_place'})"

    def _step(self):
        step = {
            "by_hand": """
                for p in net.parameters():
                    if p.grad is not None:
                        p.data -= 0.03 * p.grad
            """,
            "closure": "pass",
            "in_backward": "pass",
        }.get(self.optimizer, f"for one in optimizers:\n    {'scaler.step(one)' if self.scaler else 'one.step()'}")  # fmt: skip # noqa: E501
        if self.skip and not self.scaler:
            step = "if all(g.isfinite().all() for g in gradients):\n" + block(step, depth=1)
        return block(
            self._at("before_step"),
            self.scaler and "for one in optimizers:\n    scaler.unscale_(one)",
            "gradients = [p.grad for p in net.parameters() if p.grad is not None]",
            "log('gradient', gradients)",
            self.weights == "masked" and "net.head.weight.grad[0] = 0",
            self.clip == "norm" and "nn.utils.clip_grad_norm_(net.parameters(), 0.3)",
            self.clip == "value" and "nn.utils.clip_grad_value_(net.parameters(), 0.1)",
            step,
            self.scaler and "scaler.update()",
            self.weights == "clamped" and "net.head.weight.data.clamp_(-0.3, 0.3)",
            self.zero != "before_forward" and self._zero(),
            "for one in schedulers:\n    one.step()",
            "step += 1",
            "log('weights', net.parameters())",
            self._at("after_step"),
            self.average == "tensors"
            and "for mean, p in zip(average, net.parameters()):\n    mean.lerp_(p.detach(), 0.1)",
            self.average in ("module", "wrapper")
            and f"average.update_parameters({'model' if self.average == 'wrapper' else 'net'})",
            self.sampler == "saving" and not self.loader
            and "log('count', [torch.tensor(sampler.position)])",
            self.evaluation
            and "if step % 3 == 0:\n"
            + block(EVALUATIONS[self.evaluation], "model.train()", depth=1),
            self.retry == "rollback"
            and """
            if step == 1:
                good = copy.deepcopy([one.state_dict() for one in (net, *optimizers)])
            if step == 4:
                for one, state in zip((net, *optimizers), good):
                    one.load_state_dict(state)
            """,
            self.resume and f"if step == {self.resume_step}:\n" + block(self._resume(), depth=1),
        )  # fmt: skip

    def _resume(self):
        objects = "(net, *optimizers, *schedulers)"
        if self.resume == "distributed":
            return f"""
                import torch.distributed.checkpoint as dcp
                dcp.save(net.state_dict(), checkpoint_id="saved")
                states = copy.deepcopy([one.state_dict() for one in {objects}])
                build()
                dcp.load(states[0], checkpoint_id="saved")
                for one, state in zip({objects}, states):
                    one.load_state_dict(state)
            """
        return f"""
            if rank == 0:
                torch.save([one.state_dict() for one in {objects}], "saved.pt")
            dist.barrier()
            build()
            for one, state in zip({objects}, torch.load("saved.pt")):
                one.load_state_dict(state)
        """

    def _loop(self):
        is_last = f"(index + 1) % {self.accumulate} == 0"
        is_last += " or index + 1 == len(loader)" * (self.leftover == "step")
        compute = self._compute()
        if self.no_sync in ("context", "always"):
            condition = "wrappers" if self.no_sync == "always" else "() if is_last else wrappers"
            enter = f"for one in {condition}:\n    stack.enter_context(one.no_sync())"
            compute = "with contextlib.ExitStack() as stack:\n" + block(enter, compute, depth=1)
        if self.optimizer == "closure":
            body = block("global loss, centre", compute, "return loss", depth=1)
            compute = f"def closure():\n{body}optimizers[0].step(closure)"
        starts_step = f"if index % {self.accumulate} == 0:\n" + block(self._zero(), depth=1)
        new_epoch = block(
            self.weights == "unfrozen" and "net.body[0].bias.requires_grad_(True)",
            (self.weights == "unfrozen" or self.wrappers == "rewrapped")
            and f"{self._wrap()}\nKEPT.extend(wrappers)",
            self.optimizer == "switched"
            and "optimizers, schedulers = [torch.optim.Adam(net.parameters(), 0.01)], []",
            depth=1,
        )
        return (
            block(
                self.sampler == "tasks"
                and "TASKS = {x: index % world for index, x in enumerate(X[:, 0].tolist())}",
                "for epoch in range(3):",
            )
            + block(
                "sampler.set_epoch(epoch)",
                new_epoch and f"if epoch == 1:\n{new_epoch}",
                self.leftover == "drop" and self._zero(),
                "for index, (x, y) in enumerate(batches()):",
                depth=1,
            )
            + block(
                self.loop == "skips_batches" and "if index % 5 == 2:\n    continue",
                self.loop == "breaks" and f"if index == {max(6, self.accumulate + 1)}:\n    break",
                f"is_last = {is_last}",
                self.zero == "before_forward" and starts_step,
                self.no_sync == "flag"
                and "for one in wrappers:\n    one.require_backward_grad_sync = is_last",
                compute,
                "if not is_last:\n    continue",
                self._step(),
                depth=2,
            )
            + block("log('epoch', net.parameters())", depth=1)
        )

    def _end(self):
        return block(
            "with torch.no_grad():\n    evaluate(net.eval())",
            self.average in ("module", "wrapper")
            and "with torch.no_grad():\n    evaluate(average.eval())",
            self.average == "tensors" and "log('average', average)",
            "log('end', [torch.tensor(step)])",
            "dist.destroy_process_group()",
        )
