"""Reads a lake's tables with DuckDB, for people who wait for the answer.

It never writes. Decision 0199.
"""
