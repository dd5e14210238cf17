"""The Python API for training (`fit`, `spread`, `task`) and for using trained models (prediction, sampling, export)."""
