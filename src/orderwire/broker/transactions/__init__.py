"""Kafka transactions: the coordinator, and the delivery of its markers."""
