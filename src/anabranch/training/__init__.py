"""Configuration, trainer, backends, callbacks, checkpoints and the run directory."""
