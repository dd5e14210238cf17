"""Readers for delimited text, Parquet, ARFF and SVMlight tables, with detection of the feature and label columns."""
