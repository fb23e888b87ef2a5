"""Injects disk faults into brokers, and checks each on its own topic and groups."""
