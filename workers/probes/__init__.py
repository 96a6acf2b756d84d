"""Probes: extra measurements of the model that are recorded at each evaluation."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.workers.probes.certified import certify
    from offbeat.workers.probes.contract import PROBES, Probe
    from offbeat.workers.probes.dropout import dropout_stability
    from offbeat.workers.probes.landscape import alpha_beta, barrier, sharpness
    from offbeat.workers.probes.noise import biased, noise_scale
else:
    __getattr__ = export_lazily(__name__)

__all__ = [
    "PROBES",
    "Probe",
    "alpha_beta",
    "barrier",
    "biased",
    "certify",
    "dropout_stability",
    "noise_scale",
    "sharpness",
]
