"""The `Callback` interface, and the built-in callbacks: progress, the record of steps, and trackers."""
