"""A broker's data directory on disk."""
