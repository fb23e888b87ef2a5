"""The latest values of chosen fields of stored messages, as Prometheus metrics."""
