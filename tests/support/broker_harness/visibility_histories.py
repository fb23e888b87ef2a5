"""A valid history of transactions and compaction, and variants that each break one rule."""

from msgspec.structs import replace

from orderwire.audit.replicated.visibility import (
    OffsetFetched,
    OffsetStaged,
    Produced,
    Read,
    StoredEvent,
    TransactionStep,
)

EVENTS = {
    "old": Produced("keys-0", "a=1", "a", offset=0),
    "doomed": Produced("keys-0", "b=1", "b", offset=1),
    "committed-key": Produced("keys-0", "a=2", "a", transaction="t1", offset=2),
    "committed-record": Produced("plain-0", "x", transaction="t1", offset=0),
    "staged": OffsetStaged("t1", "g", 1),
    "committing": TransactionStep("t1", "committing"),
    "early-read": Read("tail", "plain-0", 0, 1, ((0, "x"),)),
    "committed": TransactionStep("t1", "committed"),
    "tombstone": Produced("keys-0", "b=null", "b", True, offset=4),
    "aborted-key": Produced("keys-0", "a=3", "a", transaction="t2", offset=5),
    "aborted-record": Produced("plain-0", "y", transaction="t2", offset=2),
    "aborted-offset": OffsetStaged("t2", "g", 2),
    "aborted": TransactionStep("t2", "aborted"),
    "fetched": OffsetFetched("g", 1),
    "unknown-key": Produced("keys-0", "c=1", "c", transaction="t3", offset=7),
    "unknown-record": Produced("plain-0", "z", transaction="t3"),
    "unknown-offset": OffsetStaged("t3", "g", 3),
    "unknown": TransactionStep("t3", "committing"),
    "last-fetched": OffsetFetched("g", 3),
    "final-plain": Read("final", "plain-0", 0, 6, ((0, "x"), (4, "z")), True),
    "final-keys": Read("final", "keys-0", 0, 9, ((2, "a=2"), (7, "c=1")), True),
    "stored": StoredEvent(0, "keys-0", 9, ((2, "a=2"), (5, "a=3"), (7, "c=1"))),
}


def history(changes=None):
    """`changes` maps an event's name to new fields, or to None to leave it out."""
    changes = changes or {}
    return [
        replace(event, **changes.get(name, {}))
        for name, event in EVENTS.items()
        if changes.get(name, {}) is not None
    ]


def records(*pairs):
    return {"records": pairs}


BROKEN = {
    "aborted record read": ("I11", {"final-plain": records((0, "x"), (2, "y"), (4, "z"))}),
    "read before the commit request": ("I11", {"committing": None}),
    "aborted offset fetched": ("I11", {"fetched": {"offset": 2}}),
    "invented offset": ("I11", {"fetched": {"offset": 9}}),
    "committed record lost": ("I12", {"final-plain": records((4, "z"))}),
    "committed record skipped": ("I12", {"early-read": records()}),
    "committed offset lost": ("I12", {"fetched": {"offset": -1}}),
    "record duplicated": ("I12", {"final-plain": records((0, "x"), (4, "z"), (5, "z"))}),
    "unknown outcome lacks a record": ("I12", {"final-plain": records((0, "x"))}),
    "unknown outcome lacks its offset": ("I12", {"last-fetched": {"offset": 1}}),
    "last value lost on a replica": ("I13", {"stored": records((2, "a=2"))}),
    "replaced by an aborted value": ("I13", {"stored": records((5, "a=3"), (7, "c=1"))}),
    "removed without a tombstone": ("I13", {"tombstone": {"key": "other"}}),
    "value moved": ("I13", {"stored": records((1, "a=1"), (2, "a=2"), (7, "c=1"))}),
    "value altered": ("I13", {"stored": records((0, "a=9"), (2, "a=2"), (7, "c=1"))}),
    "deleted key returned": ("I14", {"stored": records((1, "b=1"), (2, "a=2"), (7, "c=1"))}),
}
