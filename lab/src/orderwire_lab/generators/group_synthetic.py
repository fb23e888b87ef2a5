"""Synthetic traces of totally ordered groups, of any length, correct except for injected faults.

The channel carries each message once, to all members. Its destinations deliver it in the channel's
order. After every `view_every` messages, the same members install a new view.
"""

from collections.abc import Iterator

import msgspec
import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import DELIVER, END, INSTALL, RECEIVE, SEND, START
from orderwire.base.chance import stream
from orderwire.base.tabular.arrays import I64
from orderwire.trace.events import RunSettings
from orderwire.trace.schema import arrow_schema
from orderwire_lab.generators.columns import chunks, destination_masks, positions, trace_batch

SLOT_NS = 100_000


class GroupTraceSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a synthetic group trace. Raises ValueError."""

    messages: int
    members: int = 8
    destinations: int = 4
    """Destinations per message."""
    view_every: int = 50_000
    """Messages per view."""
    swapped: int = 0
    """The number of deliveries that are swapped with the same process's next one."""
    dropped: int = 0
    """The number of deliveries that are omitted."""
    seed: int = 1
    run_id: str = "group"

    def __post_init__(self) -> None:
        if not 1 <= self.destinations <= self.members <= 64:
            raise ValueError(
                f"destinations={self.destinations} of members={self.members}: expected 1 ≤"
                " destinations ≤ members ≤ 64"
            )

    def run_settings(self) -> RunSettings:
        """Return the settings that each START event records."""
        return RunSettings(algorithm="tachikawa-st", members=self.members)


def synthetic_group(settings: GroupTraceSettings) -> pa.Table:
    """Return the whole trace, sorted by time."""
    return pa.Table.from_batches(list(synthetic_group_batches(settings)), arrow_schema())


def synthetic_group_batches(settings: GroupTraceSettings) -> Iterator[pa.RecordBatch]:
    """Yield the trace in time order, in batches of `CHUNK_EVENTS`."""
    width = (settings.members + 7) // 8
    for part in chunks(_rows(settings)):
        count = len(part["time"])
        kind = part["kind"]
        masks = part["mask"].astype("<u8").view(np.uint8).reshape(-1, 8)
        received = kind == RECEIVE
        columns = {
            "stamp_ns": part["stamp"],
            "arrived_ns": np.where(kind == DELIVER, part["time"], -1),
            "destinations": destination_masks(masks[:, :width]),
            "reason": pa.repeat("", count),
            "control_bytes": np.zeros(count, np.int32),
            "payload_bytes": np.zeros(count, np.int32),
            "incarnation": pa.array(np.zeros(count, np.int64), mask=~received),
            "channel_number": pa.array(part["place"], mask=~received),
        }
        yield trace_batch(settings.run_id, settings.run_settings(), part, columns)


def _rows(settings: GroupTraceSettings) -> dict[str, I64]:
    rng = np.random.default_rng(stream(settings.seed, "group trace").getrandbits(64))
    members, count = settings.members, settings.messages
    source = rng.integers(members, size=count)
    rank = np.argsort(rng.random((count, members)), axis=1)
    bits = np.zeros((count, members), np.bool_)
    np.put_along_axis(bits, rank[:, : settings.destinations], values=True, axis=1)
    mask = bits.astype(np.int64) @ (1 << np.arange(members))
    number = positions(source)
    place = np.arange(count)
    sent = (place + 1) * SLOT_NS
    message, process = np.nonzero(bits)
    everywhere = np.repeat(place, members)
    all_members = np.tile(np.arange(members), count)
    views = np.arange(0, max(1, count), settings.view_every)
    view = np.repeat(np.arange(len(views)), members)
    installer = np.tile(np.arange(members), len(views))
    every = np.arange(members)
    unset, nothing = np.full(members, -1), np.zeros(members, np.int64)
    full = (1 << members) - 1

    def rows(kind: int, time: I64, order: int, process: I64, **more: I64) -> dict[str, I64]:
        size = len(time)
        blank = {"source": -1, "number": -1, "stamp": -1, "mask": 0, "place": 0}
        filled = {name: more.get(name, np.full(size, value)) for name, value in blank.items()}
        ranks = {"kind": np.full(size, kind), "order": np.full(size, order)}
        return {"time": time, "process": process, **ranks, **filled}

    delivered = {"source": source[message], "number": number[message], "stamp": sent[message]}
    parts = [
        rows(START, nothing, 0, every),
        rows(
            INSTALL, views[view] * SLOT_NS, 1, installer, number=view, mask=np.full(len(view), full)
        ),
        rows(SEND, sent, 2, source, source=source, number=number, stamp=sent, mask=mask),
        rows(
            RECEIVE,
            sent[everywhere] + SLOT_NS // 4,
            3,
            all_members,
            source=source[everywhere],
            number=number[everywhere],
            place=everywhere,
        ),
        rows(DELIVER, sent[message] + SLOT_NS // 2, 4, process, mask=mask[message], **delivered),
        rows(END, np.full(members, (count + 2) * SLOT_NS), 5, every, source=unset),
    ]
    joined = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    joined = _faulty(joined, settings, rng)
    ordered = np.lexsort((joined["order"], joined["time"], joined["process"]))
    joined = {name: values[ordered] for name, values in joined.items()}
    joined["position"] = positions(joined["process"])
    by_time = np.argsort(joined["time"], kind="stable")
    return {name: values[by_time] for name, values in joined.items()}


def _faulty(
    rows: dict[str, I64], settings: GroupTraceSettings, rng: np.random.Generator
) -> dict[str, I64]:
    """Inject the requested faults, each at a different delivery."""
    delivered = np.flatnonzero(rows["kind"] == DELIVER)
    delivered = delivered[np.lexsort((rows["time"][delivered], rows["process"][delivered]))]
    wanted = settings.swapped + settings.dropped
    picked = np.sort(rng.choice(len(delivered) // 2, size=wanted, replace=False)) * 2
    rng.shuffle(picked)
    first, second = delivered[picked], delivered[picked + 1]
    same = rows["process"][first] == rows["process"][second]
    swapped = np.flatnonzero(same)[: settings.swapped]
    for name in ("source", "number", "stamp", "mask"):
        values = rows[name]
        one, other = values[first[swapped]], values[second[swapped]]
        values[first[swapped]], values[second[swapped]] = other, one
    left = np.setdiff1d(np.arange(wanted), swapped)[: settings.dropped]
    kept = np.ones(len(rows["kind"]), np.bool_)
    kept[first[left]] = False
    return {name: values[kept] for name, values in rows.items()}
