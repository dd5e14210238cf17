"""The Python API for training (`fit`, `task`) and for using trained models (prediction, sampling, export)."""
