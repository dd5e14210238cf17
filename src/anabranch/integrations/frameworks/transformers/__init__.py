"""The adapter and the patches of the `Trainer` of transformers."""
