"""Marks the sources that an operator has retired. Their status records stay, for the lakes.

A record's key is the source's name. It ends the runs whose last heartbeats were logged before it.
"""

RETIRED_TOPIC = "_orderwire_retired"
RETIRED_CONFIG = {"cleanup.policy": "compact", "message.timestamp.type": "LogAppendTime"}
RETIRED_VALUE = b"\x01"
"""The format's version. Readers ignore records with any other value."""
