"""Persistent topics without I/O: record format, topic mapping, and merging log and live."""
