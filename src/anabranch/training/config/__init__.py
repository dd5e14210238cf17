"""The options of a training run: their schema, parsing, defaults and validation."""
