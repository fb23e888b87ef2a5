"""Logs a participant's status records.

Times are monotonic until a record is sent, so that a corrected clock also corrects earlier times.
"""
