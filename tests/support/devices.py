"""The devices that tests use. "cpu:0" runs the same code as a GPU."""

import pytest
import torch

GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="torch sees no GPU")
DEVICES = ["cpu:0", pytest.param("cuda:0", marks=GPU)]
