"""A language model on text: a decoder-only transformer that predicts the next byte or character."""

import glob
import math
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, PositiveInt, Reads, Seed
from offbeat.core.tensors import to_device
from offbeat.core.text_files import read_bytes
from offbeat.workers.data import hub, plays
from offbeat.workers.tasks.contract import HELD_OUT, TASKS
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.shards import Sampling
from offbeat.workers.tasks.torch.samples import Samples
from offbeat.workers.tasks.torch.task import TorchTask

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from offbeat.workers.tasks.torch.evaluation import DataSplit

BYTES = 256
BUNDLED = "topics"  # the texts of Python's help(), about 0.5 MB of English and code
EVALUATED = 32  # windows per evaluation batch
MAX_BYTES = 2**30  # of text
TEXT_FILES = Reads(bundled=(BUNDLED,), prefix="text:", place=plays.locate, files=plays.list_files)
MAX_CHARACTERS = 2**15  # distinct characters; token ids are int16


class Shape(NamedTuple):
    """A transformer's number of layers, width, number of attention heads and size of a head."""

    layers: int
    width: int
    heads: int
    head: int


# The three largest come from arXiv:2401.09135, whose names assume a vocabulary of 32,000.
# With byte tokens they have 5, 32 and 127 million parameters.
SHAPES = {
    "0.1M": Shape(2, 64, 4, 16),
    "1M": Shape(5, 128, 4, 32),
    "20M": Shape(6, 256, 4, 64),
    "60M": Shape(3, 896, 16, 64),
    "150M": Shape(12, 896, 16, 64),
}


def read_text(source: str) -> bytes:
    """Return the text of "topics", "shakespeare", or a glob's files in name order, decompressed.

    Raises:
        ConfigError: No file matches, or the text exceeds 1 GiB.
    """
    if source == BUNDLED:
        from pydoc_data.topics import topics

        return "\n".join(topics[key] for key in sorted(topics)).encode()
    name = source.removeprefix("text:")
    if plays.locate(name) != name:
        hub.fetch(hub.KNOWN[name].source)
    pattern = str(Path(plays.locate(name)).expanduser())
    if plays.holds_plays(Path(pattern)):
        return plays.read_plays(Path(pattern))
    paths = [Path(name) for name in sorted(glob.glob(pattern, recursive=True))]
    paths = [path for path in paths if path.is_file()]
    if not paths:
        raise ConfigError(
            f'lm: no text file "{pattern}". Pass a path, a glob such as text:books/*.txt, or '
            f'"{BUNDLED}" for the texts that come with Python.'
        )
    size = sum(path.stat().st_size for path in paths)
    if size <= MAX_BYTES:
        text = b"\n".join(map(read_bytes, paths))
        size = len(text)  # after decompression
        if size <= MAX_BYTES:
            return text
    raise ConfigError(f"lm: {pattern} is {size:,} bytes; at most {MAX_BYTES:,} are read.")


def read_characters(source: str) -> tuple[NDArray[np.int16], str]:
    """Return the token ids ``[T]`` of a text's characters, and the alphabet in id order.

    Raises:
        ConfigError: The text is not UTF-8, or has too many distinct characters.
    """
    try:
        text = read_text(source).decode()
    except UnicodeDecodeError as error:
        raise ConfigError(
            f"lm: {source} is not UTF-8 ({error.reason} at byte {error.start:,}), so it has no "
            'characters. Use tokens="bytes".'
        ) from None
    codes = np.frombuffer(text.encode("utf-32-le"), "<u4")
    occurs = np.zeros(sys.maxunicode + 1, bool)
    occurs[codes] = True
    count = np.count_nonzero(occurs)
    if count > MAX_CHARACTERS:
        raise ConfigError(
            f"lm: {source} has {count:,} distinct characters; at most {MAX_CHARACTERS:,} are "
            'supported. Use tokens="bytes".'
        )
    ids = (occurs.cumsum() - 1).astype(np.int16)
    return ids[codes], "".join(map(chr, np.flatnonzero(occurs)))


class TextWindows(Samples):
    """The consecutive windows of a text; each token's target is the next one.

    Args:
        text: The token ids ``[T]``.
        length: Number of tokens per window.
    """

    def __init__(self, text: "Tensor", length: int) -> None:
        import torch

        super().__init__(range((len(text) - 1) // length), None, None)
        self.direct = True
        self.text = text
        self._length = length
        self._span = torch.arange(length + 1)

    def to(self, device: "torch.device") -> None:
        """Move the text to ``device``."""
        super().to(device)
        self.text = self.text.to(device)
        self._span = self._span.to(device)

    def batch(self, rows: NDArray) -> tuple["Tensor", "Tensor"]:
        """Return the inputs and targets of the windows ``rows``, which may have any shape."""
        first = to_device(rows, self.device) * self._length
        tokens = self.text[first[..., None] + self._span].long()
        return tokens[..., :-1], tokens[..., 1:]

    def list_targets(self, max_values: float = math.inf) -> None:
        """The targets are not stored separately from the inputs."""

    def labels(self) -> NDArray:
        """Return the tenth of the text that each window is in."""
        return np.arange(len(self)) * 10 // len(self)


class LanguageModel(TorchTask):
    """Next-token prediction: f_i is the mean cross-entropy, in nats, over worker i's windows.

    The end of the text is held out, and ``evaluate`` uses only that part.

    Args:
        text: The token ids ``[T]``, from 0 to vocabulary - 1.
        vocabulary: Number of distinct tokens.
        shape: The transformer's size.
        length: Number of tokens per window.
        holdout: Fraction of the text that is held out.
        evaluated: Maximum number of windows per evaluation, spread over the held-out text.
        seed: Seeds the parameters, the partition and the sampling.
        **options: Passed to ``TorchTask``; ``workers`` is required. For partitions by class,
            each tenth of the text is a class.
    """

    evaluates_subsets = False

    def __init__(
        self,
        text: NDArray[np.uint8 | np.int16],
        vocabulary: int,
        shape: Shape,
        *,
        length: int,
        holdout: float,
        evaluated: int,
        seed: int,
        **options: Any,
    ) -> None:
        import torch

        from offbeat.workers.tasks.transformer import Transformer, next_token_loss

        train_length = len(text) - round(holdout * len(text))
        held_out = torch.from_numpy(text[train_length:])
        self.length = length
        windows = (train_length - 1) // length
        if windows < options["workers"] or len(held_out) <= length:
            raise ConfigError(
                f"lm: {len(text)} tokens of text are too few for {options['workers']} workers and "
                f"windows of {length} tokens with holdout={holdout}. Use more text."
            )
        self.splits = {"loss": HELD_OUT, "perplexity": HELD_OUT}
        starts = torch.arange(0, len(held_out) - length, length)
        selected = torch.linspace(0, len(starts) - 1, min(evaluated, len(starts))).long()
        self._held = held_out[starts[selected][:, None] + torch.arange(length + 1)].long()
        module = Transformer(vocabulary, length, *shape, seed=seed)
        train = TextWindows(torch.from_numpy(text[:train_length]), length)
        super().__init__(module, next_token_loss, train, seed=seed, **options)
        self.share_initial_parameters()

    def to(self, device: str) -> "LanguageModel":
        """Move the model and the text to ``device``, and return this task."""
        super().to(device)
        self._held = self._held.to(self.device)
        return self

    @property
    def routed_splits(self) -> Mapping[str, "DataSplit"]:
        from offbeat.workers.tasks.torch.evaluation import DataSplit

        test = DataSplit(self._load_held, [np.arange(len(self._held))], [1.0], self.seed)
        return {**super().routed_splits, "test": test}

    def _load_held(self, rows: NDArray) -> tuple["Tensor", "Tensor"]:
        windows = self._held[self.load(rows)]
        return windows[:, :-1], windows[:, 1:]

    @synchronized
    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return the mean loss and the perplexity on the held-out text."""
        import torch

        total = 0.0
        model = self.torch_model
        with model.loaded(self.load(x)), torch.no_grad():
            for windows in self._held.split(EVALUATED):
                value = model.compute_loss(model.forward(windows[:, :-1], None), windows[:, 1:])
                total += float(value) * len(windows)
        loss = total / len(self._held)
        return {"loss": loss, "perplexity": math.exp(min(loss, 700.0))}


@TASKS.register("lm")
def lm(
    data: Annotated[str, TEXT_FILES] = BUNDLED,
    *,
    tokens: Literal["bytes", "characters"] = "bytes",
    workers: PositiveInt = 10,
    size: Literal["0.1M", "1M", "20M", "60M", "150M"] = "0.1M",
    length: PositiveInt = 64,
    batch: PositiveInt = 16,
    partition: str = "iid",
    sampling: Sampling = "replacement",
    holdout: Positive = 0.1,
    evaluated: PositiveInt = 128,
    seed: Seed = 0,
    device: str = "cpu",
) -> LanguageModel:
    """A decoder-only transformer that predicts the next token of a text.

    Args:
        data: "topics" (Python's help texts, which differ between its releases), "shakespeare"
            (downloaded once), a file, or a glob such as text:books/*.txt.
        tokens: "bytes" uses all 256 bytes. "characters" uses the characters of a UTF-8 text.
        workers: Number of workers.
        size: The model's nominal number of parameters.
        length: Number of tokens per window.
        batch: Number of windows per gradient.
        partition: How the windows are divided among workers. Each tenth of the text is a class.
        sampling: Sample with "replacement", or in reshuffled "passes".
        holdout: Fraction at the end of the text that is used for evaluation.
        evaluated: Number of windows per evaluation.
        seed: Seeds the parameters, the partition and the sampling.
        device: The torch device that computes the gradients.
    """
    if holdout >= 1:
        raise ConfigError(f"lm: holdout={holdout} leaves nothing to learn from. Use less than 1.")
    text: NDArray[np.uint8 | np.int16]
    if tokens == "bytes":
        text = np.frombuffer(read_text(data), np.uint8).copy()
        vocabulary = BYTES
    else:
        text, characters = read_characters(data)
        vocabulary = len(characters)
    return LanguageModel(
        text,
        vocabulary,
        SHAPES[size],
        length=length,
        holdout=holdout,
        evaluated=evaluated,
        seed=seed,
        workers=workers,
        partition=partition,
        batch=batch,
        sampling=sampling,
        device=device,
    )
