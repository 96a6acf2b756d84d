"""The base classes that ``TorchTask`` had in 0.2.0."""

from typing import Any

from offbeat.workers.tasks.torch.task import TorchTask


class TorchTaskBase(TorchTask):
    """Stands for all three. They took no arguments, and every ``TorchTask`` is an instance."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        if args or kwargs:  # it is a mixin of a user's subclass of TorchTask
            super().__init__(*args, **kwargs)

    @classmethod
    def __subclasshook__(cls, other: type) -> Any:
        return True if cls is TorchTaskBase and TorchTask in other.__mro__ else NotImplemented
