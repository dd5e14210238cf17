"""Paper reproductions. Each module or package defines the runs, tables and figures of one paper."""
