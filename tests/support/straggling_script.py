"""Runs the script that follows on the command line, with a rank 1 that is four times slower."""

import runpy
import sys
import time

import torch

from offbeat.runtime.distributed.place import find_place

LAYERS = "Linear", "Conv1D"  # the latter is the linear layer of GPT-2
LAYER_S = 0.01


def pause(module, inputs):
    if type(module).__name__ in LAYERS and torch.is_grad_enabled():
        time.sleep(LAYER_S * (4 if find_place()[0] == 1 else 1))


if __name__ == "__main__":
    del sys.argv[0]
    torch.nn.modules.module.register_module_forward_pre_hook(pause)
    runpy.run_path(sys.argv[0], run_name="__main__")
