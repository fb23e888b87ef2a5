"""Completes a new member's knowledge of the order, also if the whole group is new.

The members of a group that has ended may have stopped at different samples. So the founders of the
next one give no sample its causes before they have combined their pasts with the end of the log.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from orderwire.base import (
    LocalProtocolError,
    ProcessId,
)
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.persistent.agreed import AgreedOrder, beyond, may_omit, merged
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.durable.group_log import GroupLog
from orderwire.messaging.total.durable.log_tail import find_last_samples
from orderwire.messaging.total.durable.reports import DurableReport, decode_report, encode_report
from orderwire.messaging.total.fragments import fragments
from orderwire.messaging.total.group_domain import GroupDomain
from orderwire.messaging.total.groups import Group
from orderwire.messaging.total.payload import (
    HOLDS_SAMPLES,
    KNOWS_PAST,
    SENDS_PAST,
    TAKES_HEADERS,
    Greeting,
    WriteEntry,
)
from orderwire.records.records import Cause

_LOG = logging.getLogger(__name__)

REUNION_S = 5.0
"""How long a founder waits for the other members of its last view to rejoin or to append."""
_POLL_S = 0.02


class FoundingDomain(GroupDomain):
    """The part of `TotalDomain` that continues the order of persistent samples.

    States and transitions:

    - *Greeting*, until every member of the view has greeted this one or has been rejected.
    - *Founding*, as long as no member knows the past and some have yet to send theirs. A member
      that `_owes_past` searches the log, and then sends it. A joiner of a running group skips this.
    - *Complete* (`agreed.complete`): the `_early` deliveries have run, and later ones run at once.

    Each membership begins in the first state.
    """

    log: GroupLog
    _former_past: tuple[Cause, ...] = ()
    """The past at the end of the last membership."""
    _former_names: frozenset[str] = frozenset()
    """The names of the members at that time."""
    _former_unlogged: tuple[Cause, ...] = ()
    """The part of the former past that the log was not known to have."""

    def _begin_term(self) -> None:
        self._early: list[Callable[[], None]] = []
        """The deliveries that wait for the handover."""
        self._is_searching = False
        """Whether this membership has started `_search_past`."""
        self._owes_past = False
        """Whether this member greets with `SENDS_PAST`, and has not sent its past yet."""
        self.agreed = AgreedOrder()
        super()._begin_term()

    def _install(self, group: Group, members: tuple[Member, ...]) -> None:
        joined = [each.process for each in members if each not in self._view]
        stayed = self._keep_members(members)
        self.agreed.keep(stayed)
        self.log.install(group.me, members, stayed)
        strangers = self._seats.strangers
        if not self._term.joined.is_set():
            replays = any(each.durability == PERSISTENT for each in self.readers)
            self._owes_past = bool(replays or self.own_streams or self._former_past)
            is_durable = bool(self.own_streams or self.histories)
            self._send_backlog(group, strangers, greets_later=is_durable)
        elif strangers:
            handover = self._handover() if joined else []
            self._spawn(self._send_handshake(group, strangers, joined, handover))

    def _own_features(self) -> list[int]:
        features = [*super()._own_features(), TAKES_HEADERS]
        if self.log.access.is_usable:
            features.append(HOLDS_SAMPLES)
        if self.agreed.is_founded:
            features.append(KNOWS_PAST)
        if self._owes_past:
            features.append(SENDS_PAST)
        return features

    def _handover(self) -> list[bytes]:
        handover = self.agreed.handover()
        if unordered := self.agreed.unordered:
            handover.append(encode_report(DurableReport(unordered=unordered)))
        return handover

    async def _send_handshake(
        self,
        group: Group,
        members: list[Member],
        joined: list[ProcessId],
        handover: list[bytes],
    ) -> None:
        """Send our greeting to new members, which only then become destinations."""
        self._seal()
        processes = [each.process for each in members]
        try:
            for payload in handover:
                group.write_parts(fragments(payload), joined)
            if claims := self.log.takeovers.claimed:
                group.write_parts(fragments(encode_report(DurableReport(claims=claims))), processes)
            group.write_parts(fragments(self._own_handshake()), processes)
            if (report := self.log.own.introductions()).streams:
                group.write_parts(fragments(encode_report(report)), processes)
        except LocalProtocolError:
            return  # This member has left the group.
        self._seats.greeted(members)
        self._update_view_members()

    def _greeted_by(self, source: ProcessId, greeting: Greeting) -> None:
        is_first = self._seats.at(source) is None
        super()._greeted_by(source, greeting)
        self.agreed.greeted(source)
        if is_first and self._seats.at(source) is not None:
            features = greeting.closed
            self.agreed.is_founded |= KNOWS_PAST in features
            if SENDS_PAST in features:
                self.agreed.awaited.add(source)

    def _after_event(self) -> None:
        if not self.agreed.complete:
            self._continue_joining()

    def _remember_past(self) -> None:
        if self.agreed.complete:
            self._former_past = self.agreed.past
            self._former_names = frozenset(self._seats.names)
            unlogged = {each.info.id for each in self.log.held.active}
            self._former_unlogged = tuple(it for it in self._former_past if it.stream in unlogged)

    def _continue_joining(self) -> None:
        agreed = self.agreed
        if not all(
            self._seats.at(each.process) or each.process in self._rejected_members
            for each in self._view
        ):
            return
        if not agreed.is_founded and agreed.awaited:
            if self._owes_past and not self._is_searching:
                self._is_searching = True
                self._spawn(self._search_past())
            return
        agreed.finish_joining()
        self._send_past(())
        self._check_continuity()
        early = self._early
        self._early = []
        for deliver in early:
            deliver()
        self.log.joined()

    async def _search_past(self) -> None:
        deadline = self._loop.time() + (REUNION_S if self._former_past else 0)
        while self._loop.time() < deadline and not self._former_names <= set(self._seats.names):
            await asyncio.sleep(_POLL_S)

        def found(logged: tuple[Cause, ...]) -> None:
            new = {each.stream for each in self.agreed.early.causes()}
            old = [each for each in logged if each.stream not in new]
            self._send_past(merged(self._former_past, old))

        if self.log.access.is_usable:
            await find_last_samples(self.log.access.brokers, self._uses_log, found)
        else:
            found(())

    def _send_past(self, past: tuple[Cause, ...]) -> None:
        if self._owes_past:
            self._owes_past = False
            self.log.channel.send(DurableReport(past=past))

    def _check_continuity(self) -> None:
        """Handle a group that was founded without knowing this member's last samples."""
        past = self.agreed.past
        missed = tuple(it for it in beyond(self._former_unlogged, past) if not may_omit(past, it))
        if not missed:
            return
        self.log.channel.send(DurableReport(missed=missed))
        newer = beyond(past, self._former_past)
        for reader in [each for each in self.readers if each.durability == PERSISTENT]:
            matches = reader.pattern.matches
            if any(matches(it.topic) for it in missed) and any(matches(it.topic) for it in newer):
                why = (
                    f"group {self.order.group!r} was founded again without the last samples that "
                    f"{self._place.name!r} had received, so the reader of {reader.pattern.text!r} "
                    "may disagree with the log; rebuild its state with a new reader"
                )
                _LOG.error("%s", why)
                reader.lose(why)

    def _take_handover(self, source: ProcessId, entry: WriteEntry) -> None:
        """Process a message of another member's handover. Raises RemoteProtocolError."""
        if source in self._rejected_members:
            return
        agreed = self.agreed
        if (report := decode_report(entry)) is None:
            agreed.take_over(source, entry.envelopes)
            return
        agreed.inherit(report.past or (), report.unordered)
        if report.past is not None:
            agreed.awaited.discard(source)
        for sample in report.missed:
            self._count_sample(sample)
        if report.claims is not None:
            self.log.takeovers.receive(source, report.claims)
        if (seat := self._seats.at(source)) is not None:
            self.log.receive(report, entry.stamp, seat, self._identities[source])

    def _count_sample(self, sample: Cause) -> None:
        """Give a sample that this member does not hold its position in the order."""
        self.agreed.add(sample)
        if not self.agreed.complete:
            self._early.append(partial(self.agreed.add, sample))
