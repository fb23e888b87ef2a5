"""Totally ordered topics and groups."""
