"""Maps the devices of ``torch.cuda`` and ``torch.accelerator`` where ranks share GPUs."""

import inspect

import torch

from offbeat.runtime.launch.devices.callers import answer_script
from offbeat.runtime.launch.devices.mapping import DeviceMapping
from offbeat.runtime.launch.devices.patching import convert_argument
from offbeat.runtime.launch.devices.stand_ins import MODULES

DEVICE_PARAMETERS = ("device", "device_index")


def share_gpus(mapping: DeviceMapping) -> None:
    """Show the script a GPU for each rank, and map the device that any function is given."""
    for module in MODULES:
        for name, member in list(vars(module).items()):
            if name.startswith("_"):
                continue
            if inspect.isfunction(member) or inspect.ismethod(member):
                _map_device_parameter(module, name, mapping)
            elif inspect.isclass(member) and name in ("device", "device_index", "Stream"):
                _map_device_parameter(
                    member, "__new__" if name == "Stream" else "__init__", mapping
                )
    for module in (torch.cuda, torch.accelerator):
        answer_script(module, "device_count", lambda: mapping.ranks)


def _map_device_parameter(owner: object, name: str, mapping: DeviceMapping) -> None:
    for position, keyword in enumerate(inspect.signature(getattr(owner, name)).parameters):
        if keyword in DEVICE_PARAMETERS:
            convert_argument(owner, name, keyword, position, mapping.map_device)
