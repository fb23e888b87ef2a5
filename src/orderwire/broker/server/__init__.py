"""The broker process: client connections, data directory and cluster membership."""
