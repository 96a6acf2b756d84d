"""Writing a vector on the host into parameters on a GPU."""

import pytest
import torch
from simulated_device import simulate

from offbeat.core.parameter_vector import MIN_TRANSFER, ParameterVector


class Tensors(ParameterVector):
    def __init__(self, tensors):
        super().__init__({str(i): one for i, one in enumerate(tensors)}, tensors[0].device)
        self.tensors = tensors

    def parameters(self):
        return self.tensors


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_large_parameters_get_their_own_entries_in_any_layout(dtype):
    shapes = [(3,), (2 * MIN_TRANSFER + 5,), (70, 64, 9, 9), (MIN_TRANSFER + 1, 2), (1, 300_000)]
    with simulate("cuda"):
        tensors = [torch.zeros(shape, dtype=dtype, device="cuda:1") for shape in shapes]
        tensors[2] = tensors[2].contiguous(memory_format=torch.channels_last)
        layout = Tensors(tensors)
        vector = torch.randn(layout.dim, generator=torch.Generator().manual_seed(0))
        layout.write(vector, skipped=[3])
        found = [one.cpu() for one in tensors]
    expected = [piece.to(dtype) for piece in layout.split(vector)]
    expected[3] = torch.zeros_like(expected[3])
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
