"""Simulation of total ordering."""
