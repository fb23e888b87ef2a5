"""The audit of a complete trace."""
