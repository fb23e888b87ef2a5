"""A released function of the web console."""

from collections.abc import Mapping, Sequence
from typing import Any

from orderwire.web.direct_requests import commits


def committed_offsets(
    settings: Mapping[str, Any], host: str, port: int, groups: Sequence[str]
) -> dict[str, dict[tuple[str, int], int]]:
    """Like `commits`, without their metadata."""
    return {
        group: {partition: commit.offset for partition, commit in own.items()}
        for group, own in commits(settings, host, port, groups).items()
    }
