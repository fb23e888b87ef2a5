"""A Kafka-compatible broker: logs, replication, coordinators and request handlers."""
