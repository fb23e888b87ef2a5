"""Starts and supervises brokers, ZooKeeper and other services as child processes."""
