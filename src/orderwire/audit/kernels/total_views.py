"""T3 and T4: all or none of a message's destinations deliver it, in the same view. [S003:sec.2]

A member survives a view if it installs the next one, or remains a member until the end. It must
then deliver each message addressed to it that another member delivered in that view. Messages are
checked in blocks against tables by view and process. Violations are rare, and handled one by one.
"""

from collections.abc import Iterator, Mapping

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import bits_of, group_starts
from orderwire.audit.kernels.stays import NO_VIEW, Views, wrong_views
from orderwire.audit.kernels.total_columns import GroupColumns
from orderwire.audit.kernels.violations import Witness, no_violations, violation_rows, violations
from orderwire.base.tabular.arrays import I64, Bools

CELLS = 8_000_000
"""The most (message, member) pairs in one block, approximately."""


def atomicity(run_id: str, columns: GroupColumns, views: Views) -> pa.Table:
    """Return the violations of T3, and those of T4 that concern missing messages.

    - T3 `missing`: the process survives the view in which another delivered the message, but never
      delivers it.
    - T3 `undelivered`: no process delivers it, although sender and destination remain until the
      end.
    - T4 `messages`: two processes made the same view change, and one never delivers a message that
      the other delivered in the old view.
    """
    if not views.stays:
        return no_violations()
    rows, message = columns.deliveries
    mark = views.mark_of(rows, columns)
    view = np.where(mark >= 0, views.view[mark], NO_VIEW)
    passage = np.where(mark >= 0, views.passage[mark], -1)
    order = np.argsort(message, kind="stable")
    mask_rows = _destination_rows(columns, rows, message)
    owed: dict[str, dict[tuple[int, int], int]] = {"missing": {}, "messages": {}}
    """By kind: (message, process that lacks it) → row of the lowest process's witness delivery."""
    for block in _blocks(message[order], columns.members):
        mine = order[block]
        some = (rows[mine], message[mine], view[mine], passage[mine])
        for kind, *found in _owed(columns, views, *some, mask_rows):
            known = owed[kind]
            for name, process, row in zip(*(values.tolist() for values in found), strict=True):
                known[name, process] = min(row, known.get((name, process), row))
    tables = [
        _owed_table(run_id, check, kind, columns, views, owed[kind])
        for check, kind in (("T3", "missing"), ("T4", "messages"))
    ]
    return pa.concat_tables([*tables, _undelivered(run_id, columns, views)])


def _destination_rows(columns: GroupColumns, rows: I64, message: I64) -> I64:
    """Return the row that records each message's destinations, or −1 if none does."""
    mask_rows = np.full(columns.names.count, -1, np.int64)
    sent, sent_message = columns.sends
    mask_rows[sent_message] = sent
    lengths = pa.compute.binary_length(columns.destinations).to_numpy(zero_copy_only=False)
    with_mask = np.flatnonzero(lengths[rows] > 0)[::-1]
    mask_rows[message[with_mask]] = rows[with_mask]
    return mask_rows


def lacking(columns: GroupColumns, among: Bools) -> Bools:
    """Mark the messages in `among` that some destination has not delivered."""
    rows, message = columns.deliveries
    mask_rows = _destination_rows(columns, rows, message)
    names = np.flatnonzero(among & (mask_rows >= 0))
    at = np.full(columns.names.count, -1, np.int64)
    at[names] = np.arange(len(names))
    pending = _bits(columns, mask_rows[names])
    here = at[message] >= 0
    pending[at[message[here]], columns.process[rows[here]]] = False
    found = np.zeros(columns.names.count, np.bool_)
    found[names[np.any(pending, axis=1)]] = True
    return found


def _blocks(message: I64, members: int) -> Iterator[slice]:
    """Divide rows sorted by message into blocks, keeping each message's rows together."""
    start, size = 0, max(1, CELLS // max(1, members))
    while start < len(message):
        stop = min(start + size, len(message))
        stop = int(np.searchsorted(message, message[stop - 1], side="right"))
        yield slice(start, stop)
        start = stop


def _owed(
    columns: GroupColumns,
    views: Views,
    rows: I64,
    message: I64,
    view: I64,
    passage: I64,
    mask_rows: I64,
) -> Iterator[tuple[str, I64, I64, I64]]:
    """Yield a sorted block's missing deliveries, as kind, messages, processes and witness rows."""
    opens = group_starts(message)
    names, at = message[opens], np.cumsum(opens) - 1
    known = mask_rows[names] >= 0
    pending = np.zeros((len(names), columns.members), np.bool_)
    pending[known] = _bits(columns, mask_rows[names[known]])
    pending[at, columns.process[rows]] = False  # Clear the destinations that delivered it.
    lacking = np.flatnonzero(np.any(pending, axis=1))
    open_ = np.flatnonzero(np.isin(at, lacking) & (view != NO_VIEW))
    if len(open_) == 0:
        return
    for kind, table, key in (
        ("missing", views.obliged, view[open_]),
        ("messages", views.passed, passage[open_]),
    ):
        if len(table) == 0:
            continue
        owes = pending[at[open_]] & table[key] & (key >= 0)[:, None]
        which, process = np.nonzero(owes)
        yield kind, message[open_[which]], process, rows[open_[which]]


def _bits(columns: GroupColumns, rows: I64) -> Bools:
    return bits_of(columns.destinations.take(pa.array(rows)), columns.members)


def _owed_table(
    run_id: str,
    check: str,
    kind: str,
    columns: GroupColumns,
    views: Views,
    owed: Mapping[tuple[int, int], int],
) -> pa.Table:
    if not owed:
        return no_violations()
    proof = np.array(list(owed.values()), np.int64)
    source, number = columns.source[proof], columns.number[proof]
    mark = views.mark_of(proof, columns)
    details = {"at": columns.process[proof], "view": views.numbers[views.view[mark]]}
    if kind == "messages":
        details["next"] = np.array(views.passages)[views.passage[mark], 1]
    return violation_rows(
        run_id,
        check,
        kind,
        process=np.array([process for _, process in owed], np.int64),
        source=source,
        number=number,
        witness=Witness(source, number, columns.position[proof]),
        details=details,
    )


def _undelivered(run_id: str, columns: GroupColumns, views: Views) -> pa.Table:
    """Report messages that no process delivered, although sender and destination survived."""
    sent, message = columns.sends
    delivered = np.zeros(columns.names.count, np.bool_)
    delivered[columns.deliveries[1]] = True
    sent = sent[~delivered[message]]
    mark = views.mark_of(sent, columns)
    # A message sent outside any view belongs to the sender's next view.
    early = (mark < 0) | (views.view[mark] == NO_VIEW)
    following = np.searchsorted(views.marks, sent)
    safe = np.minimum(following, len(views.marks) - 1)
    there = (following == safe) & (columns.process[views.marks[safe]] == columns.process[sent])
    mark = np.where(early, np.where(there, safe, -1), mark)
    sent, mark = sent[mark >= 0], mark[mark >= 0]
    inside = views.view[mark] != NO_VIEW
    sent, view = sent[inside], views.view[mark[inside]]
    final = views.settled[view, columns.process[sent]]
    sent, view, final = sent[final >= 0], view[final >= 0], final[final >= 0]
    if len(sent) == 0:
        return no_violations()
    owes = _bits(columns, sent) & (views.settled[view] == final[:, None])
    which, process = np.nonzero(owes)
    details = {"view": views.numbers[view[which]]}
    return violation_rows(
        run_id,
        "T3",
        "undelivered",
        process=process,
        source=columns.source[sent[which]],
        number=columns.number[sent[which]],
        details=details,
    )


def view_agreement(run_id: str, columns: GroupColumns, views: Views) -> pa.Table:
    """Return the violations of T4 that `atomicity` does not cover.

    - `members`: another process installed this view with different members.
    - `backwards`: the view number does not increase.
    - `skipped`: another process installed this view and the previous one, with a third in between.
    - `outside`: a message was delivered outside any view.
    - `view`: another process delivered the message in a different view.
    """
    if not views.stays:
        return no_violations()
    tables = []
    for kind, row, proof, detail in wrong_views(views):
        tables.append(
            violation_rows(
                run_id,
                "T4",
                kind,
                process=columns.process[row : row + 1],
                position=columns.position[row : row + 1],
                time_ns=columns.time_ns[row : row + 1],
                number=columns.number[row : row + 1],
                witness=Witness(
                    np.array([-1]), np.array([-1]), columns.position[proof : proof + 1]
                ),
                details={"at": columns.process[proof : proof + 1], **detail},
            )
        )
    rows, message = columns.deliveries
    mark = views.mark_of(rows, columns)
    view = np.where(mark >= 0, views.view[mark], NO_VIEW)
    outside = view == NO_VIEW
    tables.append(violations(run_id, "T4", "outside", columns, rows[outside]))
    rows, message, view = rows[~outside], message[~outside], view[~outside]
    first = np.full(columns.names.count, -1, np.int64)
    first[message[::-1]] = np.arange(len(rows))[::-1]
    other = np.flatnonzero(view != view[first[message]])
    proofs = first[message[other]]
    witness = rows[proofs]
    details = {
        "view": views.numbers[view[other]],
        "at": columns.process[witness],
        "view_there": views.numbers[view[proofs]],
    }
    tables.append(
        violations(run_id, "T4", "view", columns, rows[other], witness=witness, details=details)
    )
    return pa.concat_tables(tables)
