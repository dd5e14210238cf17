"""Checkpoints: their format, and saving, loading and resharding them."""

from anabranch._exports import export_lazily

# deprecated: the names from when this package was one module
export_lazily(__name__, {"training.checkpoint.manager": "CheckpointManager MemoryCheckpoints"})
