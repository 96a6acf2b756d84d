"""What ``ray job submit`` tells the command that it runs. This does not import Ray."""

import json
import os
from typing import Any

JOB_CONFIG = "RAY_JOB_CONFIG_JSON_ENV_VAR"
STOP_WAIT = "RAY_JOB_STOP_WAIT_TIME_S"  # from the SIGTERM of ``ray job stop`` to its SIGKILL
DEFAULT_STOP_WAIT_S = 3.0


def read_job_environment() -> dict[str, Any] | None:
    """Return the ``runtime_env`` of the Ray job that this process is in; None outside a job."""
    text = os.environ.get(JOB_CONFIG)
    return (json.loads(text).get("runtime_env") or {}) if text else None


def read_user_variable(name: str) -> str:
    """Return a variable that Ray also sets in a job, unless Ray has done so; else ""."""
    job = read_job_environment()
    is_from_user = job is None or name in (job.get("env_vars") or {})
    return os.environ.get(name, "") if is_from_user else ""


def read_stop_wait_s() -> float | None:
    """Return the time that the user gives this job after ``ray job stop``, if there is one."""
    text = os.environ.get(STOP_WAIT, "")
    return float(text) if text.isdecimal() and read_job_environment() is not None else None
