"""Queries over the tables of a lake: SQL by table name, and joins as of a time."""
