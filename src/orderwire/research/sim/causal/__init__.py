"""Simulation of causal ordering."""
