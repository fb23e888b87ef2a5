"""Skeen's agreement, as in ISIS ABCAST: destinations propose timestamps, and the highest wins.

Source: [B87]. A destination k increments its logical clock LC_k and responds to an offer with
(LC_k, k). The sender decides on the highest proposal. A destination delivers the message with the
lowest timestamp once that is decided, because an undecided timestamp can only grow. Timestamps are
compared as pairs, so there are no ties, and a decision advances LC at every receiver. An offer
carries the sender's LC, so that each sender's timestamps increase.

Only a message's destinations take part. If its sender fails, the view change uses the decision if
any member knows it, and otherwise the highest of the destinations' proposals.

Cost: 2 + d transmissions.
"""

from collections.abc import Mapping

import msgspec

from orderwire.base import members_of
from orderwire_lab.baselines.total.flushing import Message
from orderwire_lab.baselines.total.two_phase import PendingMessage, Stamp, TwoPhase


class SkeenState(msgspec.Struct, frozen=True, gc=False):
    """A member's ordering state at the end of a view."""

    clock: int
    decided: tuple[tuple[Message, Stamp], ...]
    proposed: tuple[tuple[Message, Stamp], ...]
    waiting: tuple[Message, ...]


class SkeenAgreement(TwoPhase):
    """One member."""

    NAME = "skeen"

    @property
    def _all_reply_at_once(self) -> bool:
        return False

    def _first(self) -> PendingMessage:
        return min(self._held.values(), key=lambda held: held.proposal)

    def _state(self) -> SkeenState:
        held = self._held.values()
        decided = [(h.message, h.proposal) for h in (*self._log, *held) if h.decided]
        decided += [(message, decision.stamp) for decision, message in self._decisions.values()]
        return SkeenState(
            self._clock,
            tuple(decided),
            tuple([(h.message, h.proposal) for h in held if not h.decided]),
            tuple(self._sent.values()),
        )

    def _merge(self, states: Mapping[int, SkeenState]) -> list[Message]:
        decided: dict[tuple[int, int], tuple[Stamp, Message]] = {}
        proposed: dict[tuple[int, int], dict[int, Stamp]] = {}
        messages: dict[tuple[int, int], Message] = {}
        for k, state in states.items():
            for message, stamp in state.decided:
                decided[(message.source, message.number)] = (stamp, message)
            for message, stamp in state.proposed:
                messages[(message.source, message.number)] = message
                proposed.setdefault((message.source, message.number), {})[k] = stamp
            for message in state.waiting:
                messages[(message.source, message.number)] = message
        for key, message in messages.items():
            if key not in decided:
                proposals = proposed.get(key, {})
                involved = [message.source, *members_of(message.destinations)]
                stamp = max(
                    proposals.get(k, (states[k].clock + 1, k))
                    for k in involved
                    if k in states or k in proposals
                )
                decided[key] = (stamp, message)
        return [message for _, (_, message) in sorted(decided.items(), key=_by_timestamp)]


def _by_timestamp(
    item: tuple[tuple[int, int], tuple[Stamp, Message]],
) -> tuple[Stamp, tuple[int, int]]:
    return item[1][0], item[0]
