"""The read-only web console: participants, brokers, messages and audits."""
