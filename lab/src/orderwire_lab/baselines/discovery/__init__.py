"""Baselines for the Fast Discovery Protocol."""
