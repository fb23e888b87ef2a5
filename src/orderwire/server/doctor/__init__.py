"""The checks of `orderwire doctor`: installation, certificates and network."""
