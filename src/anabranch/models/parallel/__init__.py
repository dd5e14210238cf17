"""One network over several ranks: how its layers are cut, and what crosses the cuts."""
