"""The audit of a totally ordered group, in three independent parts.

`order` checks T1 and T2 from the deliveries only, `views` checks T3 and T4, and `channel` checks
T5. Each part needs the whole run's events of its kinds.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import pyarrow as pa

from orderwire.audit.batch.source import TraceSource
from orderwire.audit.kernels.channel_order import channel_order
from orderwire.audit.kernels.columns import INSTALL
from orderwire.audit.kernels.lives import Lives, lined_up
from orderwire.audit.kernels.stays import views_of
from orderwire.audit.kernels.total_columns import (
    GROUP_NEEDED,
    GroupColumns,
    group_columns_of,
)
from orderwire.audit.kernels.total_order import total_order
from orderwire.audit.kernels.total_views import atomicity, view_agreement
from orderwire.audit.kernels.violations import merge
from orderwire.audit.report import promised
from orderwire.trace.events import EventKind, RunSettings

_MEMBERSHIP = (EventKind.START, EventKind.INSTALL, EventKind.END)
GROUP_PARTS: Mapping[str, tuple[str, ...]] = {
    "order": (EventKind.DELIVER.value,),
    "views": tuple(kind.value for kind in (*_MEMBERSHIP, EventKind.SEND, EventKind.DELIVER)),
    "channel": (EventKind.RECEIVE.value,),
}
"""Parts of the audit, and the kinds of events that each needs."""


@dataclass(frozen=True, slots=True)
class GroupFindings:
    """The findings of one or more parts."""

    violations: pa.Table
    checked: dict[str, int]
    """The number of items that each check examined."""
    departed: list[int]
    """The processes that are not in the last membership view."""


def has_total_order(settings: RunSettings | None, views: int, expect: str | None) -> bool:
    """Whether T1 to T5 apply: the run installs views, or guarantees a total order."""
    return views > 0 or "T1" in promised(settings, expect)


def read_part(source: TraceSource, part: str, run_id: str) -> pa.Table:
    """Read the events of a run that one part needs."""
    return source.of_kinds(GROUP_PARTS[part], GROUP_NEEDED, run_id)


def audit_part(
    run_id: str, part: str, table: pa.Table, settings: RunSettings, lives: Lives
) -> GroupFindings:
    """Check one part of a run. `table` holds the part's events, in any order."""
    columns = group_columns_of(lined_up(table, lives), settings.members)
    if part == "order":
        count = len(columns.deliveries[0])
        return GroupFindings(merge([total_order(run_id, columns)]), {"T1": count, "T2": count}, [])
    if part == "channel":
        count = int(columns.received.sum())
        checked = {"T5": count} if count else {}
        return GroupFindings(merge([channel_order(run_id, columns)]), checked, [])
    return _audit_views(run_id, columns)


def _audit_views(run_id: str, columns: GroupColumns) -> GroupFindings:
    views = views_of(columns)
    found = [atomicity(run_id, columns, views), view_agreement(run_id, columns, views)]
    deliveries = len(columns.deliveries[0]) if views.stays else 0
    checked = {"T3": deliveries, "T4": len(columns.rows(INSTALL))}
    return GroupFindings(merge(found), checked, views.departed)


def audit_group(
    source: TraceSource, run_id: str, settings: RunSettings, lives: Lives
) -> GroupFindings:
    """Check all parts sequentially."""
    parts = [
        audit_part(run_id, part, read_part(source, part, run_id), settings, lives)
        for part in GROUP_PARTS
    ]
    return join_parts(parts)


def join_parts(parts: list[GroupFindings]) -> GroupFindings:
    """Combine the findings of the parts, given in the order of `GROUP_PARTS`."""
    checked = {check: count for part in parts for check, count in part.checked.items()}
    departed = [process for part in parts for process in part.departed]
    return GroupFindings(merge([part.violations for part in parts]), checked, departed)
