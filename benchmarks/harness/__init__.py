"""Shared benchmark code: candidate processes that take turns, datasets, launchers and reports."""
