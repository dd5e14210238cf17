"""Calibration, which measures a machine's computation and communication speeds and writes a cluster file."""
