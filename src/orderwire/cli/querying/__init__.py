"""`orderwire lake sql` and its output formats."""
