"""The all-reduce of ``rotated2`` and ``rotated1`` in plain PyTorch, one block at a time."""

from hashlib import blake2b

import torch
from scipy.linalg import hadamard
from torch import nn

SHIFTS = 0, 3, 5, 1, 6, 2, 7, 7, 4, 1, 0, 6, 2, 5, 3, 4
H = torch.tensor(hadamard(128)).double()[:, [i ^ SHIFTS[i % 16] * 16 for i in range(128)]]


def draw_signs(number):
    digest = blake2b(number.to_bytes(4, "little"), digest_size=16).digest()
    return torch.tensor([1.0 if byte >> i & 1 else -1.0 for byte in digest for i in range(8)])


def round_block(u, bits, can_be_spiky, drowned_ratio, is_fed_back):
    """Return the levels, their scale of seven bits, and whether the block is spiky."""
    is_nonzero, norm = u != 0, u.norm()
    if not is_nonzero.any():
        return u, 0.0, False
    drowned = is_nonzero & (u.abs() <= norm / 128**0.5 / drowned_ratio)
    is_spiky = bits == 2 and drowned.sum() > is_nonzero.sum() / 8 + 2
    if is_spiky and can_be_spiky:
        is_kept = u.abs() > u.abs().max() / 8
        levels = torch.where(is_kept, u.sign(), is_nonzero * 2.0**-30)
        scale = u[is_kept].square().sum() / u[is_kept].abs().sum()
    else:
        is_nonzero &= u.abs() >= is_spiky * norm / 128**0.5 / 32
        rotated = H @ u
        q = torch.where(rotated >= -u.abs().max() / 2**17, 1.0, -1.0).double()
        if bits == 2 and is_nonzero.all():
            q[rotated.abs() > 0.996 * norm] *= 3
        levels = (H.T @ q + 1 / 64) * (is_nonzero if bits == 2 else 1)
        scale = norm**2 / (q @ rotated)
    if is_fed_back:
        scale = (u @ levels / (levels @ levels)).clamp(min=0)
    mantissa, exponent = torch.frexp(scale.float().double())
    return (
        levels,
        torch.ldexp((128 * mantissa + 0.5).floor() / 128, exponent),
        is_spiky and can_be_spiky,
    )


class PlainRotatedMean:
    def __init__(self, compressor, sizes, is_adaptive, fed_back=None):
        self.bits, self.sizes, self.round = int(compressor[-1]), sizes, 0
        self.is_adaptive = is_adaptive and self.bits == 2
        self.eighths = torch.zeros(sum(-(-size // 128) for size in sizes), 128, dtype=torch.int64)
        pairs = zip(sizes, fed_back or [False] * len(sizes), strict=True)
        self.fed_back = [flag for size, flag in pairs for _ in range(0, size, 128)]
        self.errors = {}  # by block, and by sender or "owner"

    def send(self, block, node, values, units, rule):
        """Return the levels, the scale and the kind of ``values / units``, and keep its error."""
        if not self.fed_back[block]:
            return round_block(values / units, *rule, False)
        error = self.errors.get((block, node), 0 * values)
        owed = values if 0 < values.abs().max() < error.abs().max() else values + error
        levels, scale, is_spiky = round_block(owed * (values != 0) / units, *rule, True)
        self.errors[block, node] = owed - levels * scale * units
        return levels, scale, is_spiky

    def update_sizes(self, eighths, levels, is_spiky):
        gain, is_active = 2 if self.round < 16 else 1, levels != 0
        squares = levels.round().long()[is_active] ** 2
        inverse = len(squares) * 2**20 // max(int(squares.sum()), 1)
        ratios = (squares * inverse + 2**19) // 2**20
        changes = 16 * (1 - squares) if is_spiky else (gain * (1 - ratios)).clamp(min=-16)
        wanted = eighths[is_active] + changes
        wanted -= min(int(wanted.min()), 16 if is_spiky else gain)
        usual = 48 if self.is_adaptive else 16
        limits = torch.where((eighths[is_active] > usual) | is_spiky, 176, usual)
        eighths[is_active] = wanted.clamp(min=0).minimum(limits)

    def __call__(self, rows):
        tensors = torch.stack([torch.as_tensor(row) for row in rows]).double().split(self.sizes, 1)
        padded = [nn.functional.pad(one, (0, -one.shape[1] % 128)) for one in tensors]
        first, second = draw_signs(2 * self.round), draw_signs(2 * self.round + 1)
        is_update, means = self.round < 16 or self.round % 4 == 0, []
        drowned_ratio = 128**0.5 if self.is_adaptive and self.round < 16 else 128
        rule = self.bits, is_update and self.is_adaptive, drowned_ratio
        for block, by_node in enumerate(torch.cat(padded, 1).split(128, 1)):
            eighths = self.eighths[block]
            sizes = 2.0 ** -(eighths // 8).double() * (1 - eighths % 8 / 16)
            sent = [self.send(block, i, one, first * sizes, rule) for i, one in enumerate(by_node)]
            mean = first * sum(levels * scale for levels, scale, _ in sent) * (1 / len(rows))
            levels, scale, is_spiky = self.send(block, "owner", mean * sizes, second * sizes, rule)
            means.append(second * levels * scale * sizes)
            if scale and is_update:
                self.update_sizes(eighths, levels, is_spiky)
        self.round += 1
        pieces = torch.cat(means).split([one.shape[1] for one in padded])
        return torch.cat([piece[:size] for piece, size in zip(pieces, self.sizes, strict=True)])
