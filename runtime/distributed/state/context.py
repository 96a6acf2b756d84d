"""The objects of a replica that its stepper, its batch loop and its back end all use."""

from typing import NamedTuple

from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.run_position import RunPosition


class ReplicaContext(NamedTuple):
    """A replica's validated settings, process group, optimisers and position in the run."""

    setup: Setup
    connection: GroupConnection
    optimizers: OptimizerSet
    position: RunPosition
