"""Data passed from Python: arrays, tensors, DataFrames, PyTorch datasets and DataLoaders."""
