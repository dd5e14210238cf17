"""The parts of a loop that only a site of a job needs."""
