"""The audit of replication histories."""
