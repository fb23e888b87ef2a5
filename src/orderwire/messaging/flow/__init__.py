"""Backpressure at writers, and the gaps that readers report."""
