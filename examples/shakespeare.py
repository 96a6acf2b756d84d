"""Next-character prediction on LEAF's Shakespeare, with whole roles on each worker.

Make the data with LEAF's script (preprocess.sh -s niid --sf 0.2 -t sample), and then run:

    offbeat run --task "torch('examples/shakespeare.py', partition=column)" --workers 100 \\
        --algorithm "shuffled(lr=0.5)"
"""

from pathlib import Path

import numpy as np
import torch
from torch import nn

from offbeat.workers.data.leaf import read_leaf

FOLDER = Path("leaf/data/shakespeare/data/train")


class Reader(nn.Module):
    """LEAF's model: an embedding of size 8 and two LSTM layers."""

    def __init__(self, letters, width=256):
        super().__init__()
        self.embedding = nn.Embedding(letters, 8)
        self.lstm = nn.LSTM(8, width, num_layers=2, batch_first=True)
        self.next = nn.Linear(width, letters)

    def forward(self, text):
        """Return the logits of the next character."""
        return self.next(self.lstm(self.embedding(text))[0][:, -1])


def make():
    """Return the model, the loss, the data set, and the role of each sample."""
    before, after, roles = read_leaf(sorted(FOLDER.glob("*.json")))
    text = np.char.add(before, after)  # [N] strings of 81 characters
    known, codes = np.unique(text.view(np.uint32), return_inverse=True)
    codes = torch.from_numpy(codes.reshape(len(text), -1))
    data = torch.utils.data.TensorDataset(codes[:, :-1], codes[:, -1])
    return Reader(len(known)), nn.functional.cross_entropy, data, {"labels": roles}
