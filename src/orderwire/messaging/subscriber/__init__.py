"""Creates readers, makes them follow their writers' order, and reports their status."""
