"""Repair of corrupt logs: keep the intact batches, fetch the others, and report what is lost."""
