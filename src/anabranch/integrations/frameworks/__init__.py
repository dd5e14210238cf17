"""The start of `spread` in a framework's trainer. `attach.py` has the order, and each framework has an `Adapter`."""
