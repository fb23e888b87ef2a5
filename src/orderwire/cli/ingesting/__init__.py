"""Parts of `orderwire ingest`: the values of its options, and running it as a service."""
