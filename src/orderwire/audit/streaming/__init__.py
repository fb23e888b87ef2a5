"""The audit of a trace that is still being written."""
