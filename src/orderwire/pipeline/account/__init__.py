"""What a lake is missing: the numbers that sources announced, against those that arrived."""
