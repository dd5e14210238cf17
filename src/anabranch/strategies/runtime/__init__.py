"""The task on which a strategy runs, with its batches, its stopping criterion and its state for checkpoints."""
