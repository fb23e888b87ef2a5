"""Expresses a group's agreed order as causes, so that a replay reproduces it.

Every member receives at least the header of every persistent sample, and takes all samples
delivered before it as its causes. A new member gets the earlier ones from the others. The founders
of a group get them from their former memberships and from the log.
"""

from collections import Counter
from collections.abc import Collection, Sequence

from orderwire.base import Instant, ProcessId
from orderwire.messaging.persistent.meta import decode_meta, encode_past
from orderwire.messaging.total.payload import encode_handover
from orderwire.records.past import STREAMS_MAX, Past
from orderwire.records.records import TOTAL_CAUSES_MAX, Cause
from orderwire.records.samples import Envelope

_HANDOVER_CAUSES = 128


def merged(one: Sequence[Cause], other: Sequence[Cause]) -> tuple[Cause, ...]:
    """Combine two lists of streams' last samples from one order. Each has its oldest first."""
    if not (one and other):
        return (*one, *other)[-STREAMS_MAX:]
    known = {each.stream: each.sequence for each in one}
    shared = [at for at, each in enumerate(other) if known.get(each.stream, 0) >= each.sequence]
    if shared:
        older = other[: shared[-1]]
    elif other[-1].stamp < one[-1].stamp and not any(each.stream in known for each in other):
        older = other
    else:
        older = ()
    forgotten = [each for each in older if each.stream not in known]
    last = {each.stream: each for each in (*forgotten, *one)}
    for each in other:
        if each.stream not in last or last[each.stream].sequence < each.sequence:
            last.pop(each.stream, None)
            last[each.stream] = each
    return tuple(last.values())[-STREAMS_MAX:]


def recent(causes: tuple[Cause, ...]) -> tuple[Cause, ...]:
    """Keep the last `TOTAL_CAUSES_MAX` of each topic."""
    if len(causes) <= TOTAL_CAUSES_MAX:
        return causes
    counts: Counter[str] = Counter()
    kept = []
    for cause in reversed(causes):
        counts[cause.topic] += 1
        if counts[cause.topic] <= TOTAL_CAUSES_MAX:
            kept.append(cause)
    return tuple(reversed(kept))


def may_omit(past: Sequence[Cause], sample: Cause) -> bool:
    """Return whether a past may lack a sample's stream only because that has long been idle."""
    streams = {each.stream for each in past if each.topic == sample.topic}
    is_full = len(past) >= STREAMS_MAX or len(streams) >= TOTAL_CAUSES_MAX
    return is_full and sample.stream not in streams


def beyond(samples: Sequence[Cause], past: Sequence[Cause]) -> tuple[Cause, ...]:
    """Return the samples that a past does not include."""
    known = {each.stream: each.sequence for each in past}
    return tuple(each for each in samples if each.sequence > known.get(each.stream, 0))


class AgreedOrder:
    """One member's knowledge of the persistent samples that its group has delivered."""

    def __init__(self) -> None:
        self.complete = False
        """Whether the samples from before this membership are known."""
        self.is_founded = False
        """Whether a member is complete, so that its handover is all that is needed."""
        self.awaited: set[ProcessId] = set()
        """The members that have promised samples from before the group's founding."""
        self.early = Past()
        """The samples that were delivered before the handover was complete."""
        self._past = Past()
        self._followed: set[int] = set()
        self._parts: dict[ProcessId, list[Cause]] = {}
        self._inherited: tuple[Cause, ...] = ()
        self._others_early: tuple[Cause, ...] = ()

    @property
    def past(self) -> tuple[Cause, ...]:
        """The last sample of each recent stream, oldest first, without the `unordered` ones."""
        return recent(self._past.causes() if self.complete else self._inherited)

    @property
    def unordered(self) -> tuple[Cause, ...]:
        """Like `past`, for the samples that have no causes yet."""
        past = Past()
        past.update((*self._others_early, *self.early.causes()))
        return past.causes()

    def handover(self) -> list[bytes]:
        """Return the messages that pass `past` to a member that joins at this position."""
        causes = self.past
        parts = [
            Envelope(b"", meta=encode_past(causes[at : at + _HANDOVER_CAUSES]))
            for at in range(0, len(causes), _HANDOVER_CAUSES)
        ]
        return [encode_handover(part, Instant(0)) for part in parts]

    def take_over(self, member: ProcessId, envelopes: Sequence[Envelope]) -> None:
        """Accept a message of another member's handover, which precedes its greeting."""
        for envelope in envelopes:
            if not self.complete and (meta := decode_meta(envelope.meta)) is not None:
                self._parts.setdefault(member, []).extend(meta[3])

    def greeted(self, member: ProcessId) -> None:
        """End a member's handover."""
        self.inherit(self._parts.pop(member, ()))

    def inherit(self, past: Sequence[Cause], unordered: Sequence[Cause] = ()) -> None:
        """Include what another member knows."""
        if not self.complete:
            self._inherited = merged(self._inherited, past)
            self._others_early = merged(self._others_early, unordered)

    def keep(self, members: Collection[ProcessId]) -> None:
        """Stop waiting for the handover of every member that is not in `members`."""
        self.awaited.intersection_update(members)
        self._parts = {key: each for key, each in self._parts.items() if key in members}

    def finish_joining(self) -> None:
        """Complete the handover. The early samples must be delivered next."""
        self._past.update((*self._inherited, *self._others_early))
        self.complete = self.is_founded = True
        self._inherited = ()
        self._others_early = ()
        self.early = Past()

    def causes_of(self, stream: int) -> tuple[Cause, ...]:
        """Return the causes of a stream's next sample."""
        if stream in self._followed:
            return recent(self._past.causes(stream))
        if len(self._followed) >= STREAMS_MAX:
            self._followed.clear()
        self._followed.add(stream)
        return recent(tuple(cause for cause in self._past.causes() if cause.stream != stream))

    def add(self, sample: Cause) -> None:
        """Make a delivered sample a cause of the later ones."""
        (self._past if self.complete else self.early).add(*sample)
