"""Commands that move replicas between brokers."""
