"""The parts of synchronous strategies: averaging, rounds, outer optimizers, and sites that fail and join."""
