"""Checkers for the guarantees: reference oracles, and fast NumPy kernels tested against them."""
