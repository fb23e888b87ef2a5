"""Vectorised NumPy implementations of the oracles' checks, independent of Spark."""
