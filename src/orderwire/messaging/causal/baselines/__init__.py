"""Baselines for Δ-causal order."""
