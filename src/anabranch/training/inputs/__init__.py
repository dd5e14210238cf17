"""The data of a run: loading it, dividing it among the ranks, and serving it."""
