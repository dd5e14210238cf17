"""HTML reports, built from the files of a run directory alone, without a network, torch or the dataset."""
