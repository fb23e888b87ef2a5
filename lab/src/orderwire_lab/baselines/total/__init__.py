"""Baselines for selective total order."""
