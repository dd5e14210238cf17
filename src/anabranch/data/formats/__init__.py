"""Readers for data files and folders. Each reader returns the stored arrays, unscaled, as a `Content`."""
