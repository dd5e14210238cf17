"""The events and the heartbeats of a job, and the state and the verdicts that follow from them."""
