"""Readers and settings of earlier releases, so that a stored run resumes on the data that it started with."""
