"""Python classes as JSON payloads, for `Topic(type=...)`."""
