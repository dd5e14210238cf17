"""The HTML report of a run, and the parts that all reports share. They need no network, torch or dataset."""
