"""Maps the device wherever a script creates, moves or loads a tensor."""

import functools
from typing import Any

import torch

from offbeat.runtime.launch.devices import torch_internals
from offbeat.runtime.launch.devices.classes import replace_classes
from offbeat.runtime.launch.devices.mapping import Device, DeviceMapping
from offbeat.runtime.launch.devices.moves import (
    HOST,
    copy_on_moves,
    is_on_gpu,
    names_gpu,
    note_place,
)
from offbeat.runtime.launch.devices.patching import convert_argument
from offbeat.runtime.launch.devices.streams import Event, Stream

FACTORIES = {
    torch: """
        arange as_tensor asarray bartlett_window blackman_window empty empty_like empty_permuted
        empty_strided eye full full_like hamming_window hann_window kaiser_window linspace logspace
        normal ones ones_like rand rand_like randint randint_like randn randn_like randperm range
        scalar_tensor sparse_bsc_tensor sparse_bsr_tensor sparse_compressed_tensor sparse_coo_tensor
        sparse_csc_tensor sparse_csr_tensor tensor tril_indices triu_indices zeros zeros_like
    """,
    torch.fft: "fftfreq rfftfreq",
    torch.Tensor: "new_empty new_empty_strided new_full new_ones new_tensor new_zeros",
}
CONVERTERS = "as_tensor", "asarray"  # which share their argument's memory if they can
LOADER_PRIORITY = 5  # before torch's own for the CPU and CUDA, which have 10 and 20


def map_tensors(mapping: DeviceMapping) -> None:
    """Map the devices of factories, ``to``, ``cuda``, generators and ``torch.load``."""
    torch_internals.convert_default_device(mapping.map_device)
    for owner, names in FACTORIES.items():
        for name in names.split():
            _map_factory(owner, name, mapping)
    convert_argument(torch.Tensor, "to", "device", 1, mapping.map_device)
    convert_argument(torch.nn.Module, "to", "device", 1, mapping.map_device)
    if hasattr(torch.jit, "load"):  # torch 2.16 has removed it
        convert_argument(torch.jit, "load", "map_location", 1, mapping.map_device)
    _map_loaded_storages(mapping)
    _map_classes(mapping)
    for owner in (torch.Tensor, torch.UntypedStorage):
        if mapping.gpus:
            convert_argument(owner, "cuda", "device", 1, mapping.map_device)
        else:
            _keep_on_cpu(owner, mapping)
    if not mapping.gpus:
        _remove_pinning()
        _map_tensor_types(mapping)
        copy_on_moves()


def _map_factory(owner: Any, name: str, mapping: DeviceMapping) -> None:
    factory = getattr(owner, name)

    @functools.wraps(factory)
    def create(*args: Any, **kwargs: Any) -> torch.Tensor:
        is_gpu = None if mapping.gpus else names_gpu(kwargs.get("device"))
        if "device" in kwargs:
            kwargs["device"] = mapping.map_device(kwargs["device"])
        if "pin_memory" in kwargs and not mapping.gpus:
            kwargs["pin_memory"] = False
        tensor = factory(*args, **kwargs)
        if is_gpu:
            given = args[0] if args else None
            if name in CONVERTERS and not (is_on_gpu(tensor) and given is tensor):
                tensor = tensor.clone() if given is tensor or not tensor.requires_grad else tensor
            note_place(tensor, is_gpu)
        return tensor

    torch_internals.keep_scriptable(factory, create)
    setattr(owner, name, create)


def _map_loaded_storages(mapping: DeviceMapping) -> None:
    def restore(storage: Any, location: str) -> Any:
        mapped = mapping.map_device(location)
        if mapped == location:
            return None
        return torch.serialization.default_restore_location(storage, mapped)

    torch.serialization.register_package(LOADER_PRIORITY, lambda storage: None, restore)


def _map_classes(mapping: DeviceMapping) -> None:
    generator, event, stream = torch.Generator, torch.Event, torch.Stream

    def create_generator(device: Any = "cpu") -> torch.Generator:
        return generator(mapping.map_device(device))

    def create_device(*args: Any, **kwargs: Any) -> Device:
        if len(args) == 1 and type(args[0]) is int:  # a build without CUDA would refuse it
            return Device("cuda", args[0])
        device = Device(*args, **kwargs)
        return HOST if device == HOST and isinstance(next(iter(args), ""), str) else device

    def create_stream(device: Any = None, **options: Any) -> torch.Stream:
        return stream(mapping.map_device(device), **options)

    def create_event(device: Any = None, **options: Any) -> torch.Event:
        return event(mapping.map_device(device), **options)

    if mapping.gpus:
        creators = {"Stream": create_stream, "Event": create_event}
    else:
        creators = {"Stream": Stream, "Event": Event, "device": create_device}
    replace_classes({"Generator": create_generator, **creators})


def _keep_on_cpu(owner: Any, mapping: DeviceMapping) -> None:
    def cuda(
        self: Any, device: Any = None, non_blocking: bool = False, **memory_format: Any
    ) -> Any:
        mapping.announce()
        return self.cpu(**memory_format)

    owner.cuda = cuda


def _remove_pinning() -> None:
    tensor: Any = torch.Tensor
    tensor.pin_memory = lambda self, device=None: self
    tensor.record_stream = lambda self, stream: None
    loader: Any = torch.utils.data.DataLoader
    initialize = loader.__init__

    @functools.wraps(initialize)
    def initialize_unpinned(self: Any, *args: Any, **kwargs: Any) -> None:
        initialize(self, *args, **kwargs)
        self.pin_memory = False

    loader.__init__ = initialize_unpinned


def _map_tensor_types(mapping: DeviceMapping) -> None:
    """Make ``torch.cuda.FloatTensor`` and its relatives, also by name, those of the CPU."""

    def map_type_name(name: Any) -> Any:
        if not isinstance(name, str) or not name.startswith("torch.cuda."):
            return name
        mapping.announce()
        return name.replace(".cuda", "")

    for name in dir(torch.cuda):
        if name.endswith("Tensor") and hasattr(torch, name):
            setattr(torch.cuda, name, getattr(torch, name))
    convert_argument(torch.Tensor, "type", "dtype", 1, map_type_name)
