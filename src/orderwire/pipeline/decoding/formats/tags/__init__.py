"""The tag table: one row per reading, whatever the shape of its payload."""
