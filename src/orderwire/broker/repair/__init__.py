"""Repair of corrupt logs: keep the intact batches, fetch the others, and report what is lost.

A broker finds corruption at its start, during a read or in a background scan. It closes only that
log, rewrites the segment (`salvage`), and reopens it. The unreadable offsets become a *hole*, and
are never reused. A hole is `missing` while `ranges` requests it from the other replicas, `lost` if
none has it, and `skipped` once the operator has accepted the loss. Consumers pass only skipped
holes, so no loss goes unnoticed.
"""
