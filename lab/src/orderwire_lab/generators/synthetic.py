"""Large synthetic causal traces for testing the audit, generated at millions of events per second.

Each message is delivered exactly `latency_ns` after its send, which preserves causal order.
`SyntheticFaults` then delays, duplicates, discards or loses some of the deliveries.
"""

from collections.abc import Iterator

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from orderwire.audit.kernels.columns import (
    DELIVER,
    DISCARD,
    END,
    EXPIRED,
    LATE,
    LOST,
    OVERTAKEN,
    REASONS,
    SEND,
    START,
)
from orderwire.base.tabular.arrays import I64
from orderwire.trace.events import RunSettings
from orderwire.trace.schema import arrow_schema
from orderwire_lab.generators.columns import chunks, destination_masks, positions, trace_batch


class SyntheticFaults(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The injected faults, as fractions of all per-destination messages."""

    delayed: float = 0.0
    """Delivered after up to twice the usual latency, so that most are overtaken."""
    lost: float = 0.0
    """Lost, and reported by the transport."""
    vanished: float = 0.0
    """Lost without a report."""
    late: float = 0.0
    """Discarded as late."""
    doubled: float = 0.0
    """Delivered twice."""
    expired: float = 0.0
    """Discarded as expired."""
    overtaken: float = 0.0
    """Discarded as overtaken after up to twice the usual latency, in most cases correctly."""


class SyntheticSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a synthetic causal trace."""

    events: int
    """The approximate total number of events."""
    members: int = 20
    fan_out: int = 4
    """Destinations per message. The sender is never one of them."""
    interval_ns: int = 100_000
    """Mean time between two sends of the whole group."""
    latency_ns: int = 20_000_000
    seed: int = 1
    run_id: str = "synthetic"
    algorithm: str = "jang-delta"
    faults: SyntheticFaults = SyntheticFaults()

    def run_settings(self) -> RunSettings:
        """Return the settings that each START event records."""
        return RunSettings(
            algorithm=self.algorithm, members=self.members, lifetime_ns=3 * self.latency_ns
        )


def synthetic_table(settings: SyntheticSettings) -> pa.Table:
    """Return the whole trace, sorted by time."""
    return pa.Table.from_batches(list(synthetic_batches(settings)), arrow_schema())


def synthetic_batches(settings: SyntheticSettings) -> Iterator[pa.RecordBatch]:
    """Yield the trace in time order, in batches of `CHUNK_EVENTS`."""
    reasons = pa.array([*REASONS, ""], pa.string())
    for part in chunks(_events(settings)):
        rows = len(part["time"])
        columns = {
            "stamp_ns": part["stamp_ns"],
            "arrived_ns": part["arrived_ns"],
            "destinations": destination_masks(part["mask"].astype(np.uint8)),
            "reason": reasons.take(pa.array(part["reason"])),
            "control_bytes": np.full(rows, 24, np.int32),
            "payload_bytes": np.full(rows, 100, np.int32),
        }
        yield trace_batch(settings.run_id, settings.run_settings(), part, columns)


def _events(settings: SyntheticSettings) -> dict[str, npt.NDArray[np.generic]]:
    """Return the columns of all events, sorted by time; equal times by process and position."""
    rng = np.random.default_rng(settings.seed)
    members, fan_out, latency = settings.members, settings.fan_out, settings.latency_ns
    assert 0 < fan_out < members <= 4096, (fan_out, members)
    sends = max(1, settings.events // (1 + fan_out))
    gaps = rng.integers(1, 2 * settings.interval_ns, sends)
    sent = 1_000 + np.cumsum(gaps)
    source = rng.integers(0, members, sends)
    number = positions(source)
    # Consecutive non-zero offsets from the sender give distinct destinations that exclude it.
    base = rng.integers(1, members, sends)
    offset = (base[:, None] - 1 + np.arange(fan_out)) % (members - 1) + 1
    destination = ((source[:, None] + offset) % members).reshape(-1)
    message = np.repeat(np.arange(sends), fan_out)
    copies = len(message)
    fate = rng.random(copies)
    faults = settings.faults
    ratios = [faults.delayed, faults.lost, faults.vanished, faults.late, faults.doubled]
    bounds = np.cumsum([*ratios, faults.expired, faults.overtaken])
    assert bounds[-1] <= 1, f"ratios of faults sum up to {bounds[-1]}, expected at most 1"
    fault = np.searchsorted(bounds, fate, side="right")
    arrives = sent[message] + latency
    delayed = (fault == 0) | (fault == 6)
    arrives[delayed] += rng.integers(1, latency, int(delayed.sum()))
    arrives[fault == 3] = sent[message[fault == 3]] + 3 * latency + 1
    arrives[fault == 5] = sent[message[fault == 5]] + 2 * latency + 1
    kind = np.full(copies, DELIVER, np.int8)
    reason = np.full(copies, len(REASONS), np.int8)
    kind[fault == 1] = LOST
    for dropped, why in ((3, LATE), (5, EXPIRED), (6, OVERTAKEN)):
        kind[fault == dropped], reason[fault == dropped] = DISCARD, why
    kept = fault != 2
    twice = np.flatnonzero(fault == 4)
    rows = np.concatenate([np.flatnonzero(kept), twice])
    extra = np.zeros(len(rows), np.int64)
    extra[len(rows) - len(twice) :] = 1 + np.arange(len(twice)) % 1_000
    copy_of, copy_kind = message[rows], kind[rows]
    is_lost = copy_kind == LOST
    last = int(sent[-1]) + 4 * latency
    everyone = np.arange(members)
    edge = np.full(members, -1, np.int64)
    no_reason = np.full(members, len(REASONS), np.int8)
    columns: dict[str, list[np.ndarray]] = {
        "process": [everyone, source, destination[rows], everyone],
        "kind": [_kind(members, START), _kind(sends, SEND), copy_kind, _kind(members, END)],
        "time": [0 * everyone, sent, arrives[rows] + extra, 0 * everyone + last],
        "source": [edge, source, source[copy_of], edge],
        "number": [edge, number, np.where(is_lost, 1, number[copy_of]), edge],
        "stamp_ns": [edge, sent, np.where(is_lost, -1, sent[copy_of]), edge],
        "arrived_ns": [edge, 0 * sent - 1, np.where(is_lost, -1, arrives[rows]), edge],
        "reason": [no_reason, np.full(sends, len(REASONS), np.int8), reason[rows], no_reason],
        "mask": [edge, np.arange(sends), np.full(len(rows), -1), edge],
    }
    joined = {name: np.concatenate(parts) for name, parts in columns.items()}
    order = np.argsort(joined["time"], kind="stable")
    events: dict[str, npt.NDArray[np.generic]] = {k: v[order] for k, v in joined.items()}
    events["position"] = positions(joined["process"][order])
    events["mask"] = _bits(joined["mask"][order], destination.reshape(sends, fan_out), members)
    return events


def _bits(message: I64, destination: I64, members: int) -> npt.NDArray[np.uint8]:
    """Return a row of mask bytes for each event; of zeros where `message` is −1."""
    masks = np.zeros((len(message), (members + 7) // 8), np.uint8)
    rows = np.flatnonzero(message >= 0)
    for of_copy in destination[message[rows]].T:
        masks[rows, of_copy >> 3] |= (1 << (of_copy & 7)).astype(np.uint8)
    return masks


def _kind(count: int, kind: int) -> npt.NDArray[np.int8]:
    return np.full(count, kind, np.int8)
