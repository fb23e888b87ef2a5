"""Checks one partition or one group after a disk fault. It imports nothing from Orderwire.

A consumer reads from the start of the log. Before `log repair` it may seek past the offsets that
the brokers report as lost, and afterwards it may not seek at all. The rules cover the committed
records that compaction may not remove. The round itself checks `read-error`, `write-stall` and
`recovery`.

- `needless-loss`: Every acknowledged record with an intact copy is served.
- `silent-loss`, `false-report`: Exactly the acknowledged records that are not served are reported
  as lost.
- `offset-reuse`: New records get offsets above all earlier ones.
- `integrity`, `order`, `read-error`: Records arrive once, in order, at their offsets and with valid
  checksums.
- `write-stall`: Each acks=all write is acknowledged within 20 s. The summary gives the longest wait
  with a full or hung disk.
- `recovery`: The brokers start, and all replicas rejoin the ISR.
- `aborted-read`: A `read_committed` consumer gets no record of an aborted or open transaction.
- `false-end`: Neither Fetch nor ListOffsets reports an end before a committed record.
- `needless-error`: Outside the lost offsets, a consumer gets an error only in a transactional
  partition with a loss, and only before the repair.
- `group-offset`: A group gets its newest intact commit or a later one, and never an aborted one.
- `group-reset`: A group has no offset only if none of its commits is intact, and only after the
  repair.
- `group-error`: A group gets an error only if its last commit is destroyed, and only before the
  repair.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

Record = tuple[int, bytes]
"""An offset and a value."""
NO_OFFSET = -1


class Observed(NamedTuple):
    """What the clients, the files and the brokers' reports show of one partition."""

    sent: Collection[bytes]
    """Every value, acknowledged or not. A producer's retry may store one twice."""
    before: Sequence[Record]
    """Acknowledged before the fault."""
    after: Sequence[Record]
    """Sent and acknowledged after the fault began."""
    destroyed: Collection[int]
    """The offsets whose batch the fault changed on every replica."""
    read: Sequence[Record]
    """By one `read_committed` consumer, from the start of the log, after the last write."""
    reported: Sequence[range]
    """The offsets that a broker reports as lost."""
    outcomes: Mapping[bytes, bool | None] = {}
    """Whether each transactional value was committed. None if its producer's commit failed."""
    keys: Mapping[bytes, bytes] = {}
    """The key of each value, if the topic is compacted."""
    refused_at: int | None = None
    """Where the consumer stopped with an error, outside the reported offsets."""
    ends: Sequence[int] = ()
    """The end of the partition, as the consumer and ListOffsets last reported it."""
    is_repaired: bool = False
    """Whether the operator has accepted the loss and decided the transactions in doubt."""
    transactions: Sequence[Collection[bytes]] = ()
    """The values of each transaction. If one of them is served, all count as committed."""


class ObservedGroup(NamedTuple):
    """One group's offset in one partition."""

    commits: Sequence[int]
    """The acknowledged offsets, oldest first, without those of aborted transactions."""
    intact: Collection[int]
    """Those that a replica's files still hold."""
    fetched: int | None
    """The coordinator's response, which may be `NO_OFFSET`. None is an error."""
    is_repaired: bool = False


def check(observed: Observed) -> Iterator[tuple[str, str]]:
    """Yield the rule and a description of each violation."""
    before, after, read = observed.before, observed.after, observed.read
    acknowledged = [*before, *after]
    values, stored = dict(read), set(read)
    expected = _expected(observed)
    missing = expected - values.keys()
    needless_refusal = []
    if (refused_at := observed.refused_at) is not None:
        missing = {offset for offset in missing if offset < refused_at}
        if observed.is_repaired or not (observed.destroyed and observed.outcomes):
            needless_refusal.append(refused_at)
    lost = {at for at, _ in acknowledged if any(at in each for each in observed.reported)}
    end = max((offset + 1 for offset, _ in before), default=0)
    found: Mapping[tuple[str, str], Iterable[int]] = {
        ("needless-loss", "have an intact copy but were not served"): missing.difference(
            observed.destroyed
        ),
        ("silent-loss", "were neither served nor reported as lost"): missing - lost,
        ("false-report", "were served but are reported as lost"): lost & values.keys(),
        ("needless-error", "were refused although no transaction is in doubt"): needless_refusal,
        ("aborted-read", "were served although they were not committed"): [
            offset for offset, value in read if observed.outcomes.get(value) is False
        ],
        ("false-end", "lie after the reported end of the partition"): [
            offset for offset in expected if any(each <= offset for each in observed.ends)
        ],
        ("offset-reuse", "were assigned again"): [
            *(offset for offset, _ in after if offset < end),
            *(a for a, b in pairwise(sorted(offset for offset, _ in acknowledged)) if a == b),
        ],
        ("integrity", "were served with a value that was not written there"): [
            *(one[0] for one in acknowledged if one[0] in values and one not in stored),
            *(offset for offset, value in read if value not in observed.sent),
        ],
        ("order", "were served twice or out of order"): [
            later for (earlier, _), (later, _) in pairwise(read) if later <= earlier
        ],
    }
    for (rule, text), offsets in found.items():
        if offsets:
            yield rule, f"offsets {spans(offsets)} {text}"


def _expected(observed: Observed) -> set[int]:
    """Return the offsets of the committed records that compaction may not remove."""
    served = {value for _, value in observed.read}
    served.update(*[each for each in observed.transactions if not served.isdisjoint(each)])
    latest: dict[bytes | int, int] = {}
    for offset, value in sorted([*observed.before, *observed.after]):
        outcome = observed.outcomes.get(value, True)
        if outcome or (outcome is None and value in served):
            latest[observed.keys.get(value, offset)] = offset
    return set(latest.values())


def check_group(observed: ObservedGroup) -> Iterator[tuple[str, str]]:
    """Yield the rule and a description of the violation, if there is one."""
    commits, intact, fetched, is_repaired = observed
    surviving = [index for index, offset in enumerate(commits) if offset in intact]
    history = f"committed {list(commits)}, of which {sorted(intact)} are intact"
    if fetched is None:
        if is_repaired or commits[-1] in intact:
            yield "group-error", f"gets an error; it {history}"
    elif fetched == NO_OFFSET:
        if surviving or not is_repaired:
            yield "group-reset", f"has no offset; it {history}"
    elif fetched not in commits[max(surviving, default=0) :]:
        yield "group-offset", f"has offset {fetched}; it {history}"


def spans(offsets: Iterable[int]) -> str:
    """Format offsets as inclusive ranges, such as `3-5, 9`."""
    found = set(offsets)
    firsts = sorted(each for each in found if each - 1 not in found)
    lasts = sorted(each for each in found if each + 1 not in found)
    return ", ".join(f"{a}-{b}" if a < b else f"{a}" for a, b in zip(firsts, lasts, strict=True))
