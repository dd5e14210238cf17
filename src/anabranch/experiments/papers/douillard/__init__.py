"""Streaming and Decoupled DiLoCo: their tables in virtual time, and the loss of a small transformer."""
