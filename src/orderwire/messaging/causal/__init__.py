"""Unordered, FIFO and Δ-causal order: Orderwire's `core`, and the papers' `baselines`."""
