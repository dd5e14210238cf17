"""Files, processes, signals, formatting and option fields."""
