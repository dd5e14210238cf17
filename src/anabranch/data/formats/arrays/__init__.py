"""Readers for NumPy, MATLAB, HDF5 and PyTorch files, with detection of each array's role and axis order."""
