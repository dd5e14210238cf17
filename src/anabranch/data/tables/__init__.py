"""Tables: reading their files, inferring the type and role of each column, and encoding columns as model inputs."""
