"""Expresses a group's agreed order as causes, so that a replay reproduces it.

Every member receives every persistent sample, and takes all samples delivered before it as its
causes. The writer appends a sample when the group delivers it back.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from orderwire.kernel import Instant
from orderwire.participant.envelopes import Envelope, pack_envelopes
from orderwire.participant.persistent.meta import decode_meta, encode_causes, encode_past
from orderwire.participant.persistent.stream import Stream
from orderwire.participant.total.payload import Entry, encode_stamp, head
from orderwire.participant.transient.history import Kept
from orderwire.persistence.past import STREAMS_MAX, Past
from orderwire.persistence.records import Cause

HANDOVER_TOPIC = "*"
"""Not a valid topic name, so no sample has it."""
_HANDOVER_CAUSES = 128


class AgreedOrder:
    """One member's knowledge of the persistent samples that its group has delivered."""

    def __init__(self) -> None:
        self.complete = False
        """Whether all other members have passed on what they delivered in earlier views."""
        self.own: dict[int, Stream] = {}
        self._member = -1
        self._past = Past()
        self._followed: set[int] = set()
        self._early: list[tuple[Entry, int]] = []
        """Messages delivered before the handover is complete."""

    def handover(self) -> list[bytes]:
        """Return the messages that bring a member up to date that joins at this position."""
        causes = self._past.causes()
        parts = [
            Envelope(b"", meta=encode_past(causes[at : at + _HANDOVER_CAUSES]))
            for at in range(0, len(causes), _HANDOVER_CAUSES)
        ]
        prefix = head(HANDOVER_TOPIC, several=True) + encode_stamp(Instant(0))
        return [prefix + pack_envelopes([part], 0)[0][0] for part in parts]

    def take_over(self, envelopes: Sequence[Envelope]) -> None:
        """Accept a message of another member's handover, which precedes its greeting."""
        for envelope in envelopes:
            if not self.complete and (meta := decode_meta(envelope.meta)) is not None:
                self._past.update(meta[3])

    def finish_joining(self, member: int) -> None:
        """Order the messages delivered so far, now that every member has sent its greeting."""
        self.complete, self._member = True, member
        for message in self._early:
            self.deliver(*message)
        self._early.clear()

    def deliver(self, message: Entry, number: int) -> list[Envelope]:
        """Return the envelopes of a delivered message with their causes, and append local ones."""
        if not self.complete:  # persistent readers get these from the log
            self._early.append((message, number))
            return list(message.envelopes)
        envelopes = list(message.envelopes)
        for place, envelope in enumerate(envelopes):
            if envelope.meta is not None and (meta := decode_meta(envelope.meta)) is not None:
                stream, sequence = meta[:2]
                causes = () if place else self._causes(stream)
                self._past.add(stream, sequence, message.topic, message.stamp)
                if (own := self.own.get(stream)) is not None and not own.failure:
                    own.header.process = self._member
                    own.add(Kept(sequence, envelope, number, message.stamp, place, 0), causes)
                if causes:
                    envelopes[place] = replace(envelope, meta=envelope.meta + encode_causes(causes))
        return envelopes

    def _causes(self, stream: int) -> tuple[Cause, ...]:
        if stream in self._followed:
            return self._past.causes(stream)
        if len(self._followed) >= STREAMS_MAX:
            self._followed.clear()
        self._followed.add(stream)
        return tuple(cause for cause in self._past.causes() if cause.stream != stream)
