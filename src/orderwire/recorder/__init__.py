"""Adapters between Orderwire's topics and those of other systems."""
