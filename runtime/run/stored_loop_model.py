"""The model of users' training loops in a run that has a folder, which holds its constants."""

from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.core.model_state import compare_frozen, decode_metadata
from offbeat.core.shapes import Shapes
from offbeat.runtime.compute.loop_model import LoopModel
from offbeat.runtime.run import model_files


class StoredLoopModel(LoopModel):
    """A ``LoopModel`` whose constants are a file in the run's ``folder``, and not in memory."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder

    def start(self, layout: Shapes, constants: bytes | None) -> None:
        """Write the model that the run begins with, or check it against the run that is resumed.

        Raises:
            ConfigError: The loop's frozen parameters are not those of the run in the folder.
            StorageError: The folder cannot be written or read.
        """
        self.layout = layout
        frozen, changing = model_files.read_frozen(self._folder)
        if constants is not None and frozen is not None:
            if why := compare_frozen(decode_metadata(constants).digests, frozen, changing):
                raise ConfigError(f"the loop cannot resume the run in {self._folder}: {why}")
            constants = None
        model_files.write_encoded(self._folder, layout, constants)

    def read_constants(self) -> bytes | None:
        return model_files.read_constants(self._folder)


def make_loop_model(folder: Path | None) -> LoopModel:
    """Return the loops' model for a run with this folder, or without one."""
    return LoopModel() if folder is None else StoredLoopModel(folder)
