"""Reproduces the papers' experiments on Spark, and compares each claim with the result."""
