"""What messages, windows and collective operations take in virtual time."""
