"""Process integration: blocking callers, callback threads, signals, fork and exit."""
