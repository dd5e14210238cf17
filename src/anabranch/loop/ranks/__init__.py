"""The communication between the ranks of a loop that one launcher has started."""
