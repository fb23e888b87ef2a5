"""Sockets, addresses, clocks, framing, timers and Kafka clients that all products share."""
