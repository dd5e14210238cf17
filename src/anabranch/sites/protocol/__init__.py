"""The decisions of one process: when to enter a job, exchange, vote, send the state, or drop a site."""
