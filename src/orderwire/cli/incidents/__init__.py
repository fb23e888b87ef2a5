"""`orderwire lake gaps`, and `orderwire record` with a time window."""
