"""Error feedback: what a worker compresses in place of its update, and how that is decoded."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.workers.feedback.clip21 import clip21_sgd2m, clip_noise
    from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, beside
    from offbeat.workers.feedback.econtrol import econtrol
    from offbeat.workers.feedback.ef14 import ef14
    from offbeat.workers.feedback.ef21 import ef21
    from offbeat.workers.feedback.gdci import gdci, vr_gdci
    from offbeat.workers.feedback.momentum import ef21_sgd2m, ef21_sgdm
    from offbeat.workers.feedback.shift import diana, rand_diana
else:
    __getattr__ = export_lazily(__name__)

__all__ = [
    "FEEDBACK",
    "Feedback",
    "Jobs",
    "beside",
    "clip21_sgd2m",
    "clip_noise",
    "diana",
    "econtrol",
    "ef14",
    "ef21",
    "ef21_sgd2m",
    "ef21_sgdm",
    "gdci",
    "rand_diana",
    "vr_gdci",
]
