"""The limits of the SQL service. Exceeding one is an error; no result is ever cut short."""

import msgspec

CONNECTIONS_MAX = 256
WAITING_MAX = 100
"""Queries that may wait for a running one to end."""
STATEMENT_BYTES_MAX = 1 << 20
PARSED_CHARACTERS_MAX = 8_192
"""The length of a statement that sqlglot parses, such as a SET on the event loop."""
PREPARED_MAX = 1_000
PREPARED_BYTES_MAX = 4 << 20
"""The prepared statements of one connection, with the parameters that were sent ahead."""
LOGIN_S = 20.0
IDLE_S = 8 * 3_600
SEND_S = 600.0
"""A client that reads none of its result for this long is disconnected."""
CANCEL_S = 60.0
"""If a cancelled query still runs after this time, only a restart frees its core."""
PROBE_S = 60.0
"""How often the service tries a query of its own, unless a client's query fails sooner."""
LISTING_S = 5.0
"""The service is not ready while it waits longer for the lake's list of tables."""
PROBES_FAILED_MAX = 3
"""The service exits after this many of them have failed in a row."""


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The limits that an operator can change."""

    seconds: float = 60.0
    """From a query's arrival until its result is complete."""
    rows: int = 2_000_000
    mib: int = 512
    """The size of a result as text."""
    queries: int = 4
    """Queries that run at the same time."""


UNLIMITED = Limits(seconds=1e9, rows=1 << 62, mib=1 << 42)
