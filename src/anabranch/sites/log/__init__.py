"""What all processes know of a job: its events and heartbeats, and the state and the verdicts that follow from them."""
