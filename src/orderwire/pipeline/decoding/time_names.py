"""The usual names of a time in a payload or a file's header."""

import re

DATES = ("date", "datum")
CLOCKS = ("time", "zeit", "uhrzeit")
PAST_EVENTS = ("lastchanged", "lastupdated", "lastseen")
"""They date a line of an export. In a message, they may be far older than its readings."""
CREATION = "createdat"
TIMES = (
    *("timestamp", "datetime", "sourcetimestamp", "tstamp", "timestring", "zeitstempel"),
    *DATES,
    *CLOCKS,
    *("ts", "tst"),
    *PAST_EVENTS,
    *("measuredat", "eventtime", "timestampms", "receivedat", "unixtime", "epoch"),
    CREATION,
)
"""As `folded` spells them, the preferred one first."""
_DECORATION = re.compile(r"\([^()]*\)|\[[^\[\]]*\]|utc$|[\W_]")


def folded(name: str) -> str:
    """Normalise a name, so that `Time Stamp (UTC)` becomes `timestamp`."""
    return _DECORATION.sub("", name.lower())
