"""Replicated state machines on a persistent topic with total order."""
