"""What a strategy runs on: its task, with the batches, the stopping criterion and the state for checkpoints."""
