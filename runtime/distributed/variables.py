"""The environment variables that place a process group within a larger run."""

FIRST_RANK = "OFFBEAT_FIRST_RANK"  # of the run, that the group's rank 0 has
RUN_SIZE = "OFFBEAT_WORLD_SIZE"
RUN_NAME = "OFFBEAT_RUN_NAME"  # the --run of offbeat launch, which may be empty
STOP_AFTER_S = "OFFBEAT_STOP_AFTER_S"  # the stop.seconds of a study that has started the run
