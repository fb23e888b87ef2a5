"""Decodes the records of Kafka topics into typed Delta tables."""
