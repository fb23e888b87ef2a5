"""Finds the definitions of types that the bridge does not know when their writer appears."""
