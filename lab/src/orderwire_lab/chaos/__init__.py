"""Fault injection: runs real brokers, participants and bridges under seeded faults."""
