"""Reproductions of Streaming DiLoCo and Decoupled DiLoCo: simulated times, and the loss of a small transformer."""
