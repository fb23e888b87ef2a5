"""Orderwire names for another system's topics. Ingest shares them, so the kernel defines them."""
