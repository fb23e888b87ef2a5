"""Old readings from CSV, JSON Lines and InfluxDB's line protocol into a tag table."""
