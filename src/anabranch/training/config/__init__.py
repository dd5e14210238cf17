"""A run's options as data, and what follows from options alone."""
