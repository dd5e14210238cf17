"""Callbacks that run a strategy in other frameworks' trainers. Each module imports only its own framework."""
