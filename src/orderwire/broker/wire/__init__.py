"""Kafka's record batches, and the fast paths of Produce. `kafka` has the other messages."""
