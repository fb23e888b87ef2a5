"""Until demo/brokers.py imports `orderwire.demo.history`."""

from orderwire.demo.history import Life, Sample, histories

__all__ = ["Life", "Sample", "histories"]
