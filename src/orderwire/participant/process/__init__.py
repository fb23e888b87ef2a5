"""Threads, blocking callers and the end of the process."""
