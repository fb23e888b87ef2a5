"""Published algorithms that the experiments compare with Orderwire's own."""
