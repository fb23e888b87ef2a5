"""A real MySQL server with copies of a lake's tables, as the reference for MySQL's dialect."""
