"""The list of strategies, what each one declares, and the parser of their names and options."""
