"""Generates `orderwire.kafka.generated` from Apache Kafka's message definitions."""
