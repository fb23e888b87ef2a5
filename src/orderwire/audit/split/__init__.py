"""The audit of one large run, divided among tasks that exchange rows."""
