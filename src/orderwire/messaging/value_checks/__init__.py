"""A typed writer checks here that readers will receive a value whole."""
