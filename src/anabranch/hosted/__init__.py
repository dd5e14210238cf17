"""What the launcher and the processes of its command tell each other."""
