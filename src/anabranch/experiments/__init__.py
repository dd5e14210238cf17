"""Comparisons, paper reproductions and HTML reports."""
