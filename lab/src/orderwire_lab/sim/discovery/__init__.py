"""Simulation of discovery."""
