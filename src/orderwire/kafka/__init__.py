"""Kafka's requests, responses and codes, shared by the broker and Orderwire's own clients."""
