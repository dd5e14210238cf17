"""The choice of the examples that are held out for testing and validation."""
