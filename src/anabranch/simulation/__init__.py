"""Cluster descriptions, cost models, calibration and sweeps."""
