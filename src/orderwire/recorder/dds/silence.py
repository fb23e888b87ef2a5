"""Makes a time unknown in which a participant's silence proves nothing.

A participant that vanishes without a goodbye may be dead, or may be publishing out of reach. Its
topics are unknown from its last packet until its lease ends. Those on which it has published stay
unknown for as long as the link is down that it may be behind, or until they have another writer.
If it comes back, it was alive, so its whole absence is listed.

A Fast DDS node that was only paused has not noticed its absence, and never announces its endpoints
again. Only a new participant of the bridge learns them.
"""

import math
import time
from collections import OrderedDict
from collections.abc import Callable, Collection
from typing import NamedTuple

from orderwire.base.caches import trim
from orderwire.recorder.dds.absences import Absence, AbsenceFile
from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.node_starts import CREATED_BY_EVERY_NODE
from orderwire.recorder.dds.source import DdsSource
from orderwire.recorder.report import Report
from orderwire.records.node_graph import participant_of

VANISHED = "vanished"
ABSENT_MAX = 4_096
"""Vanished participants whose return is recognised."""
RETURN_S = 2.0
"""How long a participant that is back may take to announce an endpoint."""
_NOTE = (
    "a DDS participant has vanished without a goodbye; it was killed or is out of reach, so its "
    "topics are `unknown` for that time"
)


class _Outage(NamedTuple):
    """An interface that has lost its address or its carrier, between two checks."""

    after_s: float
    before_s: float


class _Return(NamedTuple):
    """A participant's absence, and how long it may take to announce an endpoint."""

    absence: Absence
    due_s: float
    has_rejoined: bool = False
    """Whether a new participant of the bridge has been requested for it."""


class Silence:
    """Lists the topics of the participants that have vanished.

    Each remote participant is in one of these states:

    - *Present.* If the network changes, it is Doubted until its next packet.
    - *Doubted* (`_doubted`), which applies only if it has writers. The run covers no time after its
      last packet. It has Vanished when `DdsPresence` reports that, or when the bridge stops.
    - *Vanished* (`_absent`). Its topics have been listed once. It is also Cut off if it had
      published, and has sent nothing since an interface went down.
    - *Cut off* (`_cut_off`). Each check lists its topics again, except those with a newer writer.
      It is only Vanished again once no topic is left, or all interfaces work.
    - *Returning* (`_returning`), when it is discovered after it has vanished. Its topics are listed
      until it has an endpoint, and then it is Present. After `RETURN_S` without one the bridge
      rejoins, and after that the participant counts as Present in any case.

    Participants are keyed by their GUID's prefix, and times are values of `time.monotonic()`.
    """

    def __init__(
        self,
        node: DdsNode,
        sources: Callable[[], Collection[DdsSource]],
        report: Report,
        file: AbsenceFile,
    ) -> None:
        """Continue the outage that `file` has."""
        self._file = file
        self._checked_s = now_s = time.monotonic()
        self._node = node
        self._presence = presence = node.presence
        self._sources = sources
        self._report = report
        self._absent = OrderedDict(file.absences)
        """The participants that have vanished, oldest first."""
        self._cut_off = {
            prefix: dict.fromkeys(each.topics, now_s) for prefix, each in file.absences.items()
        }
        """Those that may be behind an outage: their topics, and until when each is listed."""
        self._outages = dict.fromkeys(file.interfaces, _Outage(-math.inf, -math.inf))
        """The interfaces that are down, by name."""
        self._linked: frozenset[str] = frozenset()
        """The names of the interfaces that worked at the last check."""
        self._changed: _Outage | None = None
        """Spans the changes of the network after which some participant has sent nothing."""
        self._returning: dict[str, _Return] = {}
        """Those that are back, but whose endpoints are not."""
        self._is_rejoining = False
        self.last_seen_s = -math.inf
        """The time of the last packet of the participant that has vanished last."""
        self.vanished_at_s = -math.inf
        """When its departure was noticed."""
        presence.on_vanish = self._vanish
        presence.on_arrival = self._return

    def _vanish(self, prefix: str, seen_s: float, is_unreachable: bool) -> None:
        if is_unreachable and self._changed is not None:  # multicast may have outlasted its data
            seen_s = min(seen_s, self._changed.after_s)
        self.last_seen_s = seen_s
        self.vanished_at_s = now_s = time.monotonic()
        sources = [each for each in self._sources() if _prefix(each) == prefix]
        topics = {each.channel.name for each in sources}
        if (again := self._returning.pop(prefix, None)) is not None:
            topics |= again.absence.topics
            seen_s = min(seen_s, again.absence.since_s)
        self._absent[prefix] = Absence(frozenset(topics), seen_s)
        for oldest, _ in trim(self._absent, ABSENT_MAX):
            self._cut_off.pop(oldest, None)
        self._list(topics, seen_s)
        active = {each.channel.name: now_s for each in sources if _is_active(each)}
        if active and any(seen_s <= each.before_s for each in self._outages.values()):
            self._cut_off[prefix] = active

    def _return(self, prefix: str) -> None:
        self._cut_off.pop(prefix, None)
        if absence := self._absent.pop(prefix, None):
            self._list(*absence)
            self._returning[prefix] = _Return(absence, time.monotonic() + RETURN_S)

    def needs_rejoin(self, *, is_rejoining: bool) -> bool:
        """Follow the participants that are back, and return whether one needs a new participant."""
        now_s = time.monotonic()
        is_needed = False
        for prefix, each in list(self._returning.items()):
            self._list(*each.absence)
            is_late = now_s > each.due_s and not is_rejoining
            if self._node.has_endpoints(prefix) or (is_late and each.has_rejoined):
                del self._returning[prefix]
            elif is_late:
                self._returning[prefix] = _Return(each.absence, now_s + RETURN_S, has_rejoined=True)
                is_needed = True
        return is_needed

    def _list(self, topics: Collection[str], since_s: float) -> None:
        for topic in topics:
            self._report.miss(topic, VANISHED, _NOTE, count=None, since_s=since_s)

    def check(self, linked: frozenset[str], *, is_rejoining: bool, is_stopping: bool) -> None:
        """Continue the lists, given the names of the interfaces that work."""
        now_s = time.monotonic()
        interval = _Outage(self._checked_s, now_s)
        self._checked_s = now_s
        if (is_rejoining and not self._is_rejoining) or self._linked - linked:
            self._changed = interval._replace(after_s=(self._changed or interval).after_s)
        self._is_rejoining = is_rejoining
        self._outages |= dict.fromkeys(self._linked - linked, interval)
        self._linked = linked
        for name in linked:
            self._outages.pop(name, None)
        self._continue_cut_off(now_s)
        if not self._outages:
            self._cut_off.clear()
        doubted = self._doubted()
        if is_stopping:
            for prefix, seen_s in doubted.items():
                self._vanish(prefix, seen_s, is_unreachable=True)
            doubted = {}
        self._save(doubted)
        since_s = list(doubted.values())
        if (self._cut_off or self._returning) and not is_stopping:
            since_s.append(now_s)
        if is_rejoining and self._changed is not None and not is_stopping:
            since_s.append(self._changed.after_s)
        self._report.recording.doubted_s = min(since_s, default=math.inf)
        problem = "DDS participants are out of reach, because a network interface is down"
        self._report.set_problem(VANISHED, problem if self._cut_off else None, receives=True)

    def _save(self, doubted: dict[str, float]) -> None:
        """Remember the outage. A killed run could not confirm its doubts, so they count too."""
        absences = {
            prefix: Absence(frozenset(topics), self._absent[prefix].since_s)
            for prefix, topics in self._cut_off.items()
        }
        for prefix, since_s in doubted.items() if self._outages else ():
            own = [each for each in self._sources() if _prefix(each) == prefix]
            if topics := frozenset(each.channel.name for each in own if _is_active(each)):
                absences[prefix] = Absence(topics, since_s)
        self._file.save(self._outages, absences)

    def _continue_cut_off(self, now_s: float) -> None:
        if not (self._cut_off and self._outages):
            return
        present = [each for each in self._sources() if each.left_at is None]
        for prefix, topics in list(self._cut_off.items()):
            _, seen_s = self._absent[prefix]
            replaced = {each.channel.name for each in present if each.found_at > seen_s}
            for topic, until_s in list(topics.items()):
                self._report.recording.add(topic, VANISHED, None, until_s)
                topics[topic] = now_s
                if topic in replaced:
                    del topics[topic]
            if not topics:
                del self._cut_off[prefix]

    def _doubted(self) -> dict[str, float]:
        """Return the writers' participants that a change of the network may have cut off."""
        if (changed := self._changed) is None:
            return {}
        seen_s = self._presence.seen_s()
        silent = {prefix for prefix, at_s in seen_s.items() if at_s <= changed.before_s}
        silent |= self._presence.unfound & seen_s.keys()
        if not (silent or self._is_rejoining):
            self._changed = None
        silent &= {_prefix(each) for each in self._sources() if each.left_at is None}
        return {prefix: min(seen_s[prefix], changed.after_s) for prefix in silent}


def _is_active(source: DdsSource) -> bool:
    """Return whether a writer is more than what a viewer on an unplugged laptop has too."""
    return source.sequence > 0 and source.endpoint.profile.topic not in CREATED_BY_EVERY_NODE


def _prefix(source: DdsSource) -> str:
    return participant_of(source.endpoint.guid)
