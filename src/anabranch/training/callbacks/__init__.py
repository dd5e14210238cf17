"""The `Callback` interface and the built-in callbacks: progress displays, the step log, and experiment trackers."""
