"""Orderwire names for another system's topics. Ingest shares them, so the kernel defines them."""

from orderwire.base.names import EMPTY, encode, escape, topic_name

__all__ = ["EMPTY", "encode", "escape", "topic_name"]
