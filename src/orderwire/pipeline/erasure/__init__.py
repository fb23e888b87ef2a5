"""Erasing a device from a lake: its rows, and every copy in histories, indexes and records."""
