"""Which rows of a tag table form a series, and in which order.

The functions that take columns return SQL that both DuckDB and Spark accept.
"""

import re

from orderwire.pipeline.decoding.formats.tags.readings import (
    AHEAD_MS_MAX,
    MAYBE_REPEATED,
    REPLAYED,
    SUPERSEDED,
    USABLE,
)

BIRTH = "^((?:.*/)?spBv1[.]0/[^/]+/[ND])BIRTH/"
"""Up to release 0.8.0, a Sparkplug birth's rows have this topic. Views replace BIRTH with DATA."""
_SPARKPLUG = re.compile(r"((?:.*/)?spBv1\.0/[^/]+)/([ND])(?:BIRTH|DATA)/([^/]+)(/[^/]+)?")


def related_topics(topic: str) -> tuple[list[str], list[str]]:
    """Return the topics with the readings of this topic's tags, and those that end their values.

    Sparkplug sends a metric's first value in a birth, and then only its changes, until a death.
    """
    if (found := _SPARKPLUG.fullmatch(topic)) is None:
        return [topic], []
    group, level, node, device = found.groups("")
    birth, data, death = (
        f"{group}/{level}{it}/{node}{device}" for it in ("BIRTH", "DATA", "DEATH")
    )
    return [birth, data], list(dict.fromkeys([death, f"{group}/NDEATH/{node}"]))


def is_usable(quality: str) -> str:
    """Return whether a row's value counts. Any other row ends the value before it."""
    return f"({quality} IS NULL OR {quality} IN ({', '.join(map(repr, USABLE))}))"


def is_superseded(quality: str) -> str:
    """Return whether a row is an outdated replay, which has no effect on its series."""
    return f"coalesce({quality} = '{SUPERSEDED}', false)"


def position(offset: str, quality: str) -> str:
    """Return what orders rows of the same time. A possible repeat never follows its original."""
    return f"(coalesce({offset}, -1) - if({quality} = '{MAYBE_REPEATED}', {2**62}, 0))"


def delivery(arrival_ms: str, topic: str, quality: str) -> dict[str, str]:
    """Return the columns `arrival`, in microseconds or 0 if there is none, and `is_retained`.

    Sparkplug's history has the quality of a retained value, but was not current when it arrived.
    """
    return {
        "arrival": f"if({arrival_ms} BETWEEN 0 AND {2**50}, {arrival_ms} * 1000, 0)",
        "is_retained": f"if({quality} = '{REPLAYED}', NOT contains({topic}, 'spBv1.0/'), false)",
    }


def is_discounted(micros: str, arrival_ms: str, quality: str, now_us: int) -> str:
    """Return whether a row is a last value only if its tag has no other.

    Such a row is superseded, or is dated well after its arrival or after now.
    """
    is_ahead = f"{micros} / 1000 - {AHEAD_MS_MAX} > least({arrival_ms}, {now_us // 1_000})"
    return f"(coalesce({is_ahead}, false) OR {is_superseded(quality)})"
