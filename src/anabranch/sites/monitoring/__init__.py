"""What a site tells of its loss and speed, and the status that an observer makes of that."""
