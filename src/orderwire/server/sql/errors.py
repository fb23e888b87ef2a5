"""The errors that clients of the SQL service receive, with MySQL's numbers."""

from enum import IntEnum

from orderwire.base import OrderwireError

OTHER_DIALECT = "this port speaks MySQL's dialect, and `orderwire lake sql` runs Spark SQL"
"""The hint for a query that may be Spark SQL."""


class Code(IntEnum):
    """MySQL's error numbers.

    Grafana shows the text of only `INVALID` and `UNKNOWN_TABLE`, and logs the others.
    """

    TOO_MANY_CONNECTIONS = 1040
    ACCESS_DENIED = 1045
    UNKNOWN_COMMAND = 1047
    UNKNOWN_DATABASE = 1049
    INVALID = 1064
    UNKNOWN_CONNECTION = 1094
    RESULT_TOO_LARGE = 1104
    FAILED = 1105
    UNKNOWN_TABLE = 1146
    PACKET_TOO_LARGE = 1153
    BUSY = 1226
    UNKNOWN_STATEMENT = 1243
    INTERRUPTED = 1317
    TOO_MANY_PREPARED = 1461
    MALFORMED_PACKET = 1835
    TIMEOUT = 3024
    TLS_REQUIRED = 3159


class SqlError(OrderwireError):
    """The service refuses or ends a statement or a login."""

    def __init__(self, message: str, code: Code = Code.INVALID) -> None:
        super().__init__(message)
        self.code = code


class OutOfMemoryError(SqlError):
    """A query needs more memory than the others have left."""

    def __init__(self) -> None:
        message = "the query ran out of memory; select less, or raise the service's --memory-mib"
        super().__init__(message, Code.FAILED)
