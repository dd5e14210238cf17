"""Puts `data_helpers` on the import path of the tests in `formats/`."""
