"""The protocol-independent discrete-event simulator."""
