"""Runs the discovery protocols over TCP, mDNS, lock files and ZooKeeper."""
