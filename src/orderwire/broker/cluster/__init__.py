"""Connects a broker to its cluster: inter-broker links and metadata in ZooKeeper."""
