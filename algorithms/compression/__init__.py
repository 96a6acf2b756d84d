"""Gradient compressors. Each has a real wire format, so reported byte counts are exact."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.algorithms.compression.absmax import absmax
    from offbeat.algorithms.compression.blocks import blocks
    from offbeat.algorithms.compression.clip import clip
    from offbeat.algorithms.compression.combine import compose, contractive, induced
    from offbeat.algorithms.compression.contract import COMPRESSORS, Compressor, Message, decode
    from offbeat.algorithms.compression.dct import dct
    from offbeat.algorithms.compression.dithering import natural_dithering, qsgd, terngrad
    from offbeat.algorithms.compression.halves import bf16, fp16
    from offbeat.algorithms.compression.identity import identity
    from offbeat.algorithms.compression.integers import int1, int4, int8
    from offbeat.algorithms.compression.kashin import kashin
    from offbeat.algorithms.compression.layerwise import layerwise
    from offbeat.algorithms.compression.natural import natural
    from offbeat.algorithms.compression.powersgd import powersgd
    from offbeat.algorithms.compression.quantile import quantile
    from offbeat.algorithms.compression.randk import randk
    from offbeat.algorithms.compression.rotated import rotated1, rotated2
    from offbeat.algorithms.compression.sign import scaled_sign, sign
    from offbeat.algorithms.compression.statistical import statistical
    from offbeat.algorithms.compression.threshold import bernoulli, threshold
    from offbeat.algorithms.compression.topk import topk
else:
    __getattr__ = export_lazily(__name__)

__all__ = [
    "COMPRESSORS",
    "Compressor",
    "Message",
    "absmax",
    "bernoulli",
    "bf16",
    "blocks",
    "clip",
    "compose",
    "contractive",
    "dct",
    "decode",
    "fp16",
    "identity",
    "induced",
    "int1",
    "int4",
    "int8",
    "kashin",
    "layerwise",
    "natural",
    "natural_dithering",
    "powersgd",
    "qsgd",
    "quantile",
    "randk",
    "rotated1",
    "rotated2",
    "scaled_sign",
    "sign",
    "statistical",
    "terngrad",
    "threshold",
    "topk",
]
