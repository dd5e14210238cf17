"""The checkpoints of a loop, and the format of its state dict."""
