"""Three machines train with a framework under offbeat launch, while one is killed and returns.

    python benchmarks/lost_trainer.py --models gpt2   # DistributedTrainer and distilbert/distilgpt2
    python benchmarks/lost_trainer.py --models cnn    # Lightning, and a CNN with BatchNorm

Each model trains undisturbed with three seeds, and with the first seed again while the first
machine is killed after a quarter of the steps. The machines are processes on the loopback
interface. It needs transformers, accelerate, lightning, and the race's Debian packages.
"""

import argparse
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, Subset

import offbeat

NAMES = "abc"
SEEDS = 0, 1, 2
STEPS = {"gpt2": 24, "cnn": 600}
GPT2 = "distilbert/distilgpt2"
CONTEXT = 32
TIMEOUT_S = 1200


def report(folder: Path, **fields: object) -> None:
    with (folder / f"{os.environ['MACHINE']}.jsonl").open("a") as file:
        file.write(json.dumps(fields) + "\n")


def read_reports(folder: Path, name: str, field: str) -> list[dict]:
    path = folder / f"{name}.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [row for row in map(json.loads, lines) if field in row]


def save_tokens(path: Path) -> None:
    from transformers import AutoTokenizer

    text = subprocess.check_output(["bible", "-l9999", "gen1:1-gen50:26"], text=True)
    tokens = AutoTokenizer.from_pretrained(GPT2)(" ".join(text.split()), verbose=False).input_ids
    torch.save(torch.tensor(tokens).unfold(0, CONTEXT, CONTEXT).clone(), path)


def train_gpt2(folder: Path, seed: int) -> tuple[nn.Module, float]:
    from transformers import AutoModelForCausalLM, TrainingArguments

    from offbeat.integrations.transformers import DistributedTrainer

    rows = [{"input_ids": one, "labels": one} for one in torch.load(folder.parent / "tokens")]
    model = AutoModelForCausalLM.from_pretrained(GPT2)
    model.lm_head.register_forward_hook(
        lambda head, *_: report(folder, step=trainer.state.global_step) if head.training else None
    )
    arguments = TrainingArguments(
        str(folder / "out"),
        max_steps=STEPS["gpt2"],
        per_device_train_batch_size=2,
        learning_rate=1e-4,
        save_strategy="no",
        seed=seed,
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    train = [row for index, row in enumerate(rows) if index % 50]
    data = {"train_dataset": train, "eval_dataset": rows[::50]}
    trainer = DistributedTrainer(model, arguments, algorithm="async-diloco", local_steps=4, **data)
    trainer.train()
    return model, trainer.evaluate()["eval_loss"]


def train_cnn(folder: Path, seed: int) -> tuple[nn.Module, float]:
    import lightning
    from race_problems import load_fashion

    from offbeat.integrations.lightning import DistributedStrategy

    class Classifier(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            blocks = [
                (nn.Conv2d(inputs, outputs, 3, 2, 1), nn.BatchNorm2d(outputs), nn.ReLU())
                for inputs, outputs in [(1, 16), (16, 32)]
            ]
            self.network = nn.Sequential(*blocks[0], *blocks[1], nn.Flatten(), nn.Linear(1568, 10))

        def compute_loss(self, images: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
            return nn.functional.cross_entropy(self.network(images.view(-1, 1, 28, 28)), labels)

        def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
            report(folder, step=self.global_step)
            time.sleep(0.03)  # so that the run outlasts the start of a script
            return self.compute_loss(*batch)

        def configure_optimizers(self) -> tuple[list, list]:
            inner = torch.optim.AdamW(self.parameters(), 3e-3)
            optimizer = offbeat.DistributedOptimizer(self, inner, "async-allreduce")
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS["cnn"])
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    lightning.seed_everything(seed)
    module, (train, held_out) = Classifier(), load_fashion()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=DistributedStrategy(),
        max_steps=STEPS["cnn"],
        default_root_dir=folder,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(module, DataLoader(Subset(train, range(19200)), 32, shuffle=True))
    with torch.no_grad():
        return module, float(module.eval().compute_loss(*held_out.tensors))


def run_script(model: str, folder: Path, seed: int) -> None:
    module, loss = {"gpt2": train_gpt2, "cnn": train_cnn}[model](folder, seed)
    digest = hashlib.sha256()
    for tensor in filter(torch.is_floating_point, module.state_dict().values()):
        digest.update(tensor.contiguous().numpy())
    report(folder, loss=loss, digest=digest.hexdigest())


def write_hosts(path: Path) -> None:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in NAMES]
    table = '[[hosts]]\nname = "{}"\naddress = "127.0.0.1"\nport = {}\n'
    ports = [one.getsockname()[1] for one in listeners]
    path.write_text("".join(map(table.format, NAMES, ports, strict=True)))
    for listener in listeners:
        listener.close()


def run_machines(model: str, folder: Path, seed: int, kills: bool) -> None:
    def start(name: str) -> subprocess.Popen:
        command = [sys.executable, "-m", "offbeat", "launch", folder / "hosts.toml", "--name", name]
        command += ["--timeout-s=30", "--script", __file__, "--", "script", model, folder, seed]
        variables = os.environ | {"MACHINE": name, "OMP_NUM_THREADS": "1"}
        with (folder / f"{name}.log").open("a") as log:
            options = {"stdout": log, "stderr": log, "start_new_session": True}
            return subprocess.Popen(list(map(str, command)), env=variables, **options)

    folder.mkdir()
    write_hosts(folder / "hosts.toml")
    processes = {name: start(name) for name in NAMES}
    batches, end_s = None, time.monotonic() + TIMEOUT_S
    try:
        while any(one.poll() is None for one in processes.values()) and time.monotonic() < end_s:
            rows = read_reports(folder, "a", "step")
            if kills and batches is None and rows and rows[-1]["step"] >= STEPS[model] // 4:
                os.killpg(processes["a"].pid, signal.SIGKILL)
                processes["a"].wait()
                batches = len(read_reports(folder, "a", "step"))
                processes["a"] = start("a")
            time.sleep(0.1)
    finally:
        for process in processes.values():
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
    ends = [row for name in NAMES for row in read_reports(folder, name, "loss")]
    if len(ends) < len(NAMES):
        raise SystemExit("\n".join((folder / f"{name}.log").read_text()[-3000:] for name in NAMES))
    steps = [row["step"] for row in read_reports(folder, "a", "step")]
    event = "undisturbed"
    if batches is not None:
        returned = f"trains again at step {steps[batches]}" if steps[batches:] else "ends with them"
        event = f"killed at step {steps[batches - 1]}, {returned}"
    models = len({row["digest"] for row in ends})
    print(f"| {model} | {seed} | {event} | {models} | {ends[0]['loss']:.4f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", nargs="+", choices=list(STEPS), default=list(STEPS))
    models = parser.parse_args().models
    print("| Model | Seed | The first machine | Distinct models at the end | Held-out loss |")
    print("|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as root:
        if "gpt2" in models:
            save_tokens(Path(root, "tokens"))
        for model in models:
            for seed, kills in [(SEEDS[0], True), *((seed, False) for seed in SEEDS)]:
                run_machines(model, Path(root, f"{model}-{seed}-{kills}"), seed, kills)


if __name__ == "__main__":
    if sys.argv[1:2] == ["script"]:
        run_script(sys.argv[2], Path(sys.argv[3]), int(sys.argv[4]))
    else:
        main()
