"""The Tables page: the last values and the history of a lake's readings."""
