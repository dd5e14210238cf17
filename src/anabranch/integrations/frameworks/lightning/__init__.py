"""The adapter and the patches of Lightning's `Trainer`."""
