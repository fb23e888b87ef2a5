"""Simulation and model checking of replication."""
