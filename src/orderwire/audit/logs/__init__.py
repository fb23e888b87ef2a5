"""Compares the log of persistent topics with the trace of their writers."""
