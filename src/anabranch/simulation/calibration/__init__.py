"""Measuring a machine: how fast it trains and how fast its ranks talk, as a cluster file."""
