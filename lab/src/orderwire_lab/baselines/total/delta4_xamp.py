"""Delta-4's xAMP: a message is accepted once all destinations acknowledge the same frame.

Source: [R92]. The sender broadcasts the message until all destinations have acknowledged the same
attempt, and then broadcasts the acceptance. Messages are ordered by the channel position of their
accepted attempt, which all destinations know. Until it is accepted, a message blocks those that
follow its latest attempt; another attempt moves it after them.

If a sender fails, the view change acts as xAMP's monitor. It accepts each message of which all
destinations have the same attempt, because the sender may have accepted those and no others.

Cost: 2 + d transmissions.
"""

from collections.abc import Mapping
from graphlib import TopologicalSorter
from heapq import heappop, heappush

import msgspec

from orderwire.base import members_of
from orderwire_lab.baselines.total.flushing import Message
from orderwire_lab.baselines.total.two_phase import PendingMessage, TwoPhase


class XampState(msgspec.Struct, frozen=True, gc=False):
    """A member's ordering state at the end of a view."""

    frames: tuple[tuple[Message, int, bool], ...]
    """(message, last attempt, accepted), in the order of those attempts."""
    waiting: tuple[Message, ...]


Key = tuple[int, int]


class Delta4Xamp(TwoPhase):
    """One member."""

    NAME = "xamp"

    @property
    def _all_reply_at_once(self) -> bool:
        return True

    def _first(self) -> PendingMessage:
        return min(self._held.values(), key=lambda held: held.place)

    def _state(self) -> XampState:
        held = sorted(self._held.values(), key=lambda h: h.place)
        frames = [(h.message, h.attempt, True) for h in self._log]
        frames += [(h.message, h.attempt, h.decided) for h in held]
        return XampState(tuple(frames), tuple(self._sent.values()))

    def _merge(self, states: Mapping[int, XampState]) -> list[Message]:
        messages: dict[Key, Message] = {}
        attempts: dict[Key, dict[int, int]] = {}
        accepted: set[Key] = set()
        for k, state in states.items():
            for message, attempt, is_accepted in state.frames:
                key = (int(message.source), message.number)
                messages[key] = message
                attempts.setdefault(key, {})[k] = attempt
                if is_accepted:
                    accepted.add(key)
            for message in state.waiting:
                messages.setdefault((int(message.source), message.number), message)
        for key, attempt_of in attempts.items():
            live = [k for k in members_of(messages[key].destinations) if k in states]
            if len(attempt_of) == len(live) and len(set(attempt_of.values())) == 1:
                accepted.add(key)
        chains = [
            [(int(m.source), m.number) for m, _, _ in state.frames] for state in states.values()
        ]
        order = in_one_order([[key for key in chain if key in accepted] for chain in chains])
        rest = sorted(key for key in messages if key not in accepted)
        return [messages[key] for key in (*order, *rest)]


def in_one_order(chains: list[list[Key]]) -> list[Key]:
    """Merge subsequences of one total order topologically, breaking ties by key."""
    graph: TopologicalSorter[Key] = TopologicalSorter()
    for chain in chains:
        for at, key in enumerate(chain):
            graph.add(key, *chain[max(0, at - 1) : at])
    graph.prepare()
    ready: list[Key] = []
    merged = []
    while graph.is_active():
        for key in graph.get_ready():
            heappush(ready, key)
        merged.append(heappop(ready))
        graph.done(merged[-1])
    return merged
