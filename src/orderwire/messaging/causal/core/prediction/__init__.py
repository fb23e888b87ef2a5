"""Header prediction for the ordering cores: their common case, typed and compiled."""
