"""Compression of gradients and updates for slow networks, with error feedback.

`--compress` selects `none`, `bf16`, `int8`, `fp4`, `1bit`, `topk:F` (F is the fraction sent) or `powersgd:R` (R is the
rank of the approximation).
"""

from anabranch.comm.compression.codec import NONE, Codec, allocate_message, check_compression, make_codec, prepare_codec
from anabranch.comm.compression.mean import BucketedMean

__all__ = ["NONE", "BucketedMean", "Codec", "allocate_message", "check_compression", "make_codec", "prepare_codec"]
