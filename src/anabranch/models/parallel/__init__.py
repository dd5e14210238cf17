"""Model parallelism: partitioning a network over several ranks, and exchanging activations between them."""
