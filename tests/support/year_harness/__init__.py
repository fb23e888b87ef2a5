"""Runs a deployment through a year. This machine's clock is never changed."""
