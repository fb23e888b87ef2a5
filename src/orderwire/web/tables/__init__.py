"""The Tables page: the history of a lake's numbers."""
