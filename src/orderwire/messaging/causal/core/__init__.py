"""Message ordering protocols as state machines without I/O, one module per algorithm."""
