"""Checkpoints: their format, and saving, loading and resharding them."""
