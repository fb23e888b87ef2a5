"""Translates MySQL's dialect into DuckDB's, so that a query gets MySQL's answer or an error."""
