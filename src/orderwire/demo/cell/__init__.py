"""The robot cell of the demo: an alarm during an uplink outage, and a deliberate loss."""
