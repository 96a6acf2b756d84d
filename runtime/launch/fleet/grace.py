"""The time that a fleet's scripts have to save, from SIGTERM to SIGKILL."""

import logging
import math

from offbeat.runtime.distributed.peers.launch_settings import GRACE_S
from offbeat.runtime.engines.ray import job

log = logging.getLogger("offbeat")

SCRIPTS_SHARE = 0.9  # of a stopped Ray job's time; in the rest, the driver fetches and reports


def choose_grace_s(given_s: float | None) -> float:
    """Return ``--grace-s`` or its default, and warn if ``ray job stop`` would not wait so long."""
    wait_s = job.read_stop_wait_s()
    if given_s is None and wait_s is not None:
        return SCRIPTS_SHARE * wait_s
    grace_s = GRACE_S if given_s is None else given_s
    wait_s = job.DEFAULT_STOP_WAIT_S if wait_s is None else wait_s
    if job.read_job_environment() is not None and wait_s < grace_s:
        log.warning(
            "ray job stop kills this job after %g s, so its scripts may not have time to save. Set "
            "%s=%d in the env_vars of the job's runtime environment.",
            wait_s,
            job.STOP_WAIT,
            math.ceil(grace_s / SCRIPTS_SHARE),
        )
    return grace_s
