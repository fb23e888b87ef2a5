"""Takes a time window out of the log, and finds what the window is missing."""
