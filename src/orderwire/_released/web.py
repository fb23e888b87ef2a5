"""Released names of the web console."""

from collections.abc import Sequence
from contextlib import closing

from orderwire.aio.net.kafka_connection import ITERATIONS_MAX as ITERATIONS_MAX
from orderwire.aio.net.kafka_connection import ITERATIONS_MIN as ITERATIONS_MIN
from orderwire.aio.net.kafka_connection import RESPONSE_BYTES_MAX as RESPONSE_BYTES_MAX
from orderwire.aio.net.kafka_connection import TIMEOUT_S as TIMEOUT_S
from orderwire.aio.net.kafka_connection import Connection, Settings
from orderwire.aio.net.kafka_connection import (
    UnsupportedMechanismError as UnsupportedMechanismError,
)
from orderwire.aio.net.kafka_groups import fetch_commits


def committed_offsets(
    settings: Settings, host: str, port: int, groups: Sequence[str]
) -> dict[str, dict[tuple[str, int], int]]:
    """Return the offsets of the groups that this broker serves."""
    with closing(Connection(settings, host, port)) as connection:
        return {
            group: {partition: commit.offset for partition, commit in own.items()}
            for group, error_code, own in fetch_commits(connection, groups)
            if not error_code
        }
