"""Sockets, addresses, clocks, TLS, ZooKeeper, metrics and child processes."""
