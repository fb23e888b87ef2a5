"""A Kafka-compatible broker: wire codec, logs, replication, coordinators and request handlers."""
