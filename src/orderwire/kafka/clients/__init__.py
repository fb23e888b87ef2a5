"""Kafka clients that all products share."""
