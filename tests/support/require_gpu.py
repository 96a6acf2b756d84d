"""Exits with an explanation unless this interpreter's torch sees a CUDA GPU; for `make gpu`."""

import sys
from importlib.util import find_spec

ADVICE = (
    "Install a CUDA build of torch (https://pytorch.org/get-started/locally/), or name an "
    "interpreter that has one: make gpu PYTHON=/path/to/python"
)

if __name__ == "__main__":
    if find_spec("torch") is None:
        sys.exit(f"make gpu: {sys.executable} has no torch. {ADVICE}")
    import torch

    build = f"torch {torch.__version__} of {sys.executable}"
    if not torch.backends.cuda.is_built():
        sys.exit(f"make gpu: {build} is built without CUDA. {ADVICE}")
    if not torch.cuda.is_available():
        sys.exit(f"make gpu: {build} sees no GPU. Check nvidia-smi and CUDA_VISIBLE_DEVICES.")
    print(f"{build} sees {torch.cuda.device_count()} x {torch.cuda.get_device_name(0)}")
