"""HTML reports of sweeps, comparisons, plans and reproductions, built from the parts in `api/report/`."""
