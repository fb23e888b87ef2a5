"""Disk faults of a broker cluster, each checked on a topic of its own."""
