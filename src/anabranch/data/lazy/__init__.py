"""Data that are read batch by batch in every epoch: PyTorch datasets, memory-mapped arrays and multi-input arrays."""
