"""The implementation of `anabranch.spread`, which runs a strategy inside a training loop that the user writes."""
