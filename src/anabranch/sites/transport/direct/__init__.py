"""The path for sites in a private network: a torch store holds the log, and the sites connect to each other."""
