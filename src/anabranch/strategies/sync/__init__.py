"""The parts of synchronous strategies: averaging, rounds and outer optimizers."""
