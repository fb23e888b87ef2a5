"""The ZooKeeper client and the managed server."""
