"""Durable topics in a total-order group: which members get a sample, and which one logs it."""
