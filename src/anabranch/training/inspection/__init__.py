"""Checks of a user's model before training: its inputs, its loss and its labels."""
