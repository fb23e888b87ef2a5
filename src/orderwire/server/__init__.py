"""What `orderwire up` runs: the supervisor, the console, the SQL port and checks."""
