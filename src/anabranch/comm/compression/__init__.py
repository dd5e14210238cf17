"""Gradients and updates in fewer bytes, for slow networks; what a message leaves out goes with the next one.

The name of a compression, as options have it, is `none`, `bf16`, `int8` or `topk:F` with F the part that is sent.
"""

from anabranch.comm.compression.codec import NONE, Codec, check_compression, codec, ready_for, room
from anabranch.comm.compression.mean import GradualMean

__all__ = ["NONE", "Codec", "GradualMean", "check_compression", "codec", "ready_for", "room"]
