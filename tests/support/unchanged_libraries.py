"""Plain scripts of Trainer and Lightning. Each rank saves its end as OUT/RANK.pt.

torchrun --nproc-per-node 2 unchanged_libraries.py OUT FUNCTION [patch=ARGUMENTS]
"""

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader
from unchanged_script import FEATURES, make_data


def trainer(out, seen, by_all_tokens=True):
    """Train on texts of 2 to 24 tokens, or on texts of one length with each rank's own mean."""
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

    def pad(texts):
        tokens = nn.utils.rnn.pad_sequence(texts, batch_first=True, padding_value=-100)
        return {"input_ids": tokens.clamp(min=0), "attention_mask": tokens >= 0, "labels": tokens}

    lengths = torch.randint(2, 25, (480,)).tolist() if by_all_tokens else [12] * 480
    texts = [torch.randint(1, 4, (length,)).cumsum(0) % 32 for length in lengths]
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=32, num_attention_heads=2, **sizes))
    model.model.embed_tokens.register_forward_pre_hook(lambda _, x: seen.append(len(x[0])))
    arguments = TrainingArguments(
        out / "trainer",
        num_train_epochs=2,
        per_device_train_batch_size=8,
        gradient_accumulation_steps=2,
        learning_rate=0.3,
        optim="sgd",
        max_grad_norm=0,  # so that a wrong scale shows
        average_tokens_across_devices=by_all_tokens,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    Trainer(model, arguments, train_dataset=texts, data_collator=pad).train()
    return model


def trainer_by_rank(out, seen):
    return trainer(out, seen, by_all_tokens=False)


def gan(out, seen):
    """Train two networks by hand. Without torchrun, Lightning starts two ranks itself."""
    from lightning.pytorch import LightningModule, Trainer

    class Gan(LightningModule):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False
            self.generator, self.critic = nn.Linear(FEATURES, FEATURES), nn.Linear(FEATURES, 1)

        def training_step(self, real, index):
            seen.append(len(real))
            for sign, optimizer in zip((-1, 1), self.optimizers(), strict=True):
                self.toggle_optimizer(optimizer)
                gap = self.critic(self.generator(real.flip(1))).tanh() - self.critic(real).tanh()
                self.manual_backward(sign * gap.mean())
                optimizer.step()
                optimizer.zero_grad()
                self.untoggle_optimizer(optimizer)

        def configure_optimizers(self):
            return [torch.optim.Adam(net.parameters()) for net in (self.generator, self.critic)]

    model = Gan()
    Trainer(
        accelerator="cpu",
        strategy="ddp_find_unused_parameters_true",
        devices=int(os.environ.get("LOCAL_WORLD_SIZE", 2)),
        max_epochs=2,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(model, DataLoader(make_data()[0].float(), 16, shuffle=True))
    return model


def main():
    out, seen = Path(sys.argv[1]), []
    out.mkdir(exist_ok=True)
    if sys.argv[3:]:
        import offbeat

        offbeat.patch_ddp(**json.loads(sys.argv[3].removeprefix("patch=")))
    torch.manual_seed(0)
    model = globals()[sys.argv[2]](out, seen)
    rank = torch.distributed.get_rank()
    torch.save({"model": model.state_dict(), "seen": seen}, out / f"{rank}.pt")


if __name__ == "__main__":
    main()
