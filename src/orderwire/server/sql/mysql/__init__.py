"""Translates MySQL's dialect into DuckDB's, so that a query gets MySQL's answer or an error.

`parsing` reads a statement with sqlglot. `queries`, `selects`, `scopes` and `expressions` walk the
tree, and give each expression a `Value` with MySQL's type. The other modules spell the operators
and functions for those types. No text of the statement reaches DuckDB except as a quoted literal,
and whatever has no translation here is refused.

sqlglot's own generator is not used, because it maps functions by name: types decide how MySQL
rounds, converts and compares. The differential tests compare all that is admitted with a server.
"""
