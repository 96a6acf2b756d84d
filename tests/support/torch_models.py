"""Kinds of PyTorch model that users bring, each as (model, loss, dataset) from a fixed seed."""

import warnings

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations, prune
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

SAMPLES = 96


def vectors(count=SAMPLES, seed=0):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 6, generator=generator, dtype=torch.float64)
    return TensorDataset(inputs, (inputs[:, :3] + 0.3 * inputs[:, 3:]).argmax(1))


def images(count=SAMPLES, seed=0):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 2, 6, 6, generator=generator)
    return TensorDataset(inputs, inputs[:, 0, :3].mean(2).argmax(1))


def tokens(count=SAMPLES, seed=0):
    """Dicts in a tokenizer's format, with padding whose labels are ignored."""
    generator = torch.Generator().manual_seed(seed)
    samples = []
    for _ in range(count):
        ids = torch.randint(11, (6,), generator=generator)
        mask = torch.arange(6) < torch.randint(2, 7, (), generator=generator)
        labels = ids.masked_fill(~mask, -100)
        samples.append({"input_ids": ids, "attention_mask": mask.long(), "labels": labels})
    return samples


def mlp(*middle):
    return nn.Sequential(nn.Linear(6, 8), *middle, nn.Tanh(), nn.Linear(8, 3)).double()


def classifier(model):
    return model, F.cross_entropy, vectors()


class Checkpointed(nn.Module):
    def __init__(self, reentrant):
        super().__init__()
        self.reentrant = reentrant
        self.first = nn.Linear(6, 6).double()
        self.rest = mlp(nn.BatchNorm1d(8), nn.Dropout(0.2))

    def forward(self, inputs):
        return checkpoint(self.rest, self.first(inputs), use_reentrant=self.reentrant)


def with_hooks():
    model = mlp()
    model[0].weight.register_hook(lambda grad: grad.clamp(-0.05, 0.05))
    model[2].register_full_backward_hook(lambda module, inputs, outputs: (2 * inputs[0],))
    return classifier(model)


def pruned():
    model = mlp()
    prune.l1_unstructured(model[0], "weight", amount=0.5)
    return classifier(model)


def old_weight_norm():
    model = mlp()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        nn.utils.weight_norm(model[0])
    return classifier(model)


def parametrized(parametrization):
    model = mlp()
    parametrization(model[0])
    return classifier(model)


def tied():
    model = mlp(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
    model[3].weight = model[1].weight
    return classifier(model)


def frozen_backbone():
    backbone = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout(0.5)).double()
    backbone[1].running_mean += 0.5
    return classifier(nn.Sequential(backbone.requires_grad_(False).eval(), mlp()))


class ScaledLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.centres = nn.Parameter(torch.eye(3, dtype=torch.float64))

    def forward(self, outputs, targets):
        return F.cross_entropy(outputs @ self.centres, targets)


def penalised():
    model = mlp()
    return (
        model,
        lambda z, y: F.cross_entropy(z, y) + 1e-4 * model[0].weight.pow(2).sum(),
        vectors(),
    )


class Experts(nn.Module):
    """Some parameters have no gradient in some steps, and torch's optimisers then skip them."""

    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleList([mlp(), mlp(), mlp()])

    def forward(self, inputs):
        return self.experts[int(inputs[0, 0] > 0)](inputs)


class Centred(nn.Module):
    """Assigns new tensors to its buffers, and uses them in training."""

    def __init__(self):
        super().__init__()
        self.register_buffer("centre", torch.zeros(8))
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, inputs):
        if self.training:
            self.centre = 0.7 * self.centre + 0.3 * inputs.detach().mean(0)
            self.seen += len(inputs)
        return inputs - self.centre


class TokenModel(nn.Module):
    """Takes a dict and returns its own loss, as a Hugging Face model does."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(11, 5).double()
        self.head = nn.Linear(5, 11, bias=False).double()
        self.head.weight = self.embedding.weight

    def forward(self, input_ids, attention_mask, labels):
        logits = self.head(self.embedding(input_ids).cumsum(1) * attention_mask[..., None])
        loss = F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())
        return {"loss": loss, "logits": logits}


class Viewing(nn.Module):
    def forward(self, inputs):
        return inputs.view(len(inputs), -1)


def convolutional(flatten=nn.Flatten):
    layers = [nn.Conv2d(2, 4, 3, bias=False), nn.BatchNorm2d(4), nn.Tanh()]
    return nn.Sequential(*layers, flatten(), nn.Linear(64, 3)), F.cross_entropy, images()


def gpt2(lora):
    from peft import LoraConfig, get_peft_model
    from transformers import GPT2Config, GPT2LMHeadModel

    config = GPT2Config(
        vocab_size=11, n_positions=6, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    config.use_cache = False
    model = GPT2LMHeadModel(config)
    model.loss_type = "ForCausalLM"
    if lora:
        model.activation_checkpointing_enable()
        adapter = LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True)
        model = get_peft_model(model, adapter)
    return model.double(), None, tokens()


WEIGHTS = torch.tensor([1.0, 3.0, 0.2], dtype=torch.float64)
MODELS = {
    "batch norm": lambda: classifier(mlp(nn.BatchNorm1d(8))),
    "convolutions": convolutional,
    "own loss": lambda: (TokenModel(), None, tokens()),
    "plain": lambda: classifier(mlp()),
    "dropout": lambda: classifier(mlp(nn.Dropout(0.3))),
    "cumulative batch norm": lambda: classifier(mlp(nn.BatchNorm1d(8, momentum=None))),
    "convolutions with view": lambda: convolutional(Viewing),
    "reentrant checkpoint": lambda: classifier(Checkpointed(reentrant=True)),
    "checkpoint": lambda: classifier(Checkpointed(reentrant=False)),
    "gradient hooks": with_hooks,
    "pruning": pruned,
    "old weight norm": old_weight_norm,
    "weight norm": lambda: parametrized(parametrizations.weight_norm),
    "spectral norm": lambda: parametrized(parametrizations.spectral_norm),
    "tied weights": tied,
    "frozen backbone in eval mode": frozen_backbone,
    "learnable loss": lambda: (mlp(), ScaledLoss(), vectors()),
    "class weights": lambda: (mlp(), nn.CrossEntropyLoss(WEIGHTS), vectors()),
    "penalty on parameters": penalised,
    "unused parameters": lambda: classifier(Experts()),
    "reassigned buffers": lambda: classifier(mlp(Centred())),
}
HUGGING_FACE = {"gpt-2": lambda: gpt2(lora=False), "gpt-2 with lora": lambda: gpt2(lora=True)}


def build(kind):
    torch.manual_seed(1)
    return (MODELS | HUGGING_FACE)[kind]()
