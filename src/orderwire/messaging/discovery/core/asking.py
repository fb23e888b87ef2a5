"""ASK requests with retries, shared by interest-only delivery and gateways.

Each peer that announces a summary is a `SummarySource`. The caller decides which details it needs.
"""

from collections.abc import Iterator
from typing import cast

import msgspec

from orderwire.base import Instant, probe
from orderwire.base.backoff import Backoff
from orderwire.messaging.discovery.core.commands import Ended, Learnt
from orderwire.messaging.discovery.core.effects import Address, Post
from orderwire.messaging.discovery.core.messages import Ask, Detail, Details
from orderwire.messaging.discovery.core.summaries import (
    Summary,
    Wanted,
    decode_summary,
    pack_hashes,
)
from orderwire.messaging.discovery.core.timers import Timers

BACKOFF_MAX = 8
"""Cap on the exponential backoff of ASK retries, as a multiple of `ask_ns`."""


class Response(msgspec.Struct, frozen=True):
    """A source's response, with the request that it satisfies."""

    ver: int
    """Version of the source's summary when it responded."""
    wanted: Wanted
    entries: tuple[Detail, ...]
    at_ns: int
    """Arrival time, to which the entries' ages are relative."""


class SummarySource:
    """A peer's latest summary, and the state of our requests to it."""

    def __init__(self, identity: int, inc: int, addr: Address, summary: Summary) -> None:
        self.id = identity
        self.inc = inc
        self.addr = addr
        self.summary = summary
        self.held: Response | None = None
        """The last response, possibly outdated; None if nothing is wanted."""
        self.told: bytes | None = None
        """The matching endpoints last indicated to the application, as a MAP; None for none."""
        self.told_ver = 0
        """The version indicated with them. It never decreases."""
        self.wanted = Wanted()
        self.asked: tuple[int, Wanted] | None = None
        """Number and content of the request in flight. Only its response is accepted."""
        self.backoff = Backoff(1, BACKOFF_MAX)

    @property
    def satisfied(self) -> bool:
        """Whether `held` covers everything wanted, at the latest summary's version."""
        if not self.wanted:
            return True
        held = self.held
        return held is not None and held.ver >= self.summary.ver and held.wanted.covers(self.wanted)


class Asking:
    """Keeps one request per source in flight; new interests wait for its response or timeout."""

    def __init__(self, ask_ns: int) -> None:
        self._retry_ns = ask_ns
        self.sources: dict[int, SummarySource] = {}
        """By participant id."""
        self._timers = Timers()
        self._number = 0

    def learn(self, learnt: Learnt) -> SummarySource:
        """Record a peer's summary. Raises RemoteProtocolError if it is malformed."""
        summary = decode_summary(learnt.map)
        source = self.sources.get(learnt.id)
        if source is None or source.inc != learnt.inc:
            source = self.sources[learnt.id] = SummarySource(
                learnt.id, learnt.inc, learnt.addr, summary
            )
            self._timers.cancel(learnt.id)
        source.addr, source.summary = learnt.addr, summary
        return source

    def forget(self, ended: Ended) -> SummarySource | None:
        """Remove and return the source of an ended incarnation, if it is the known one."""
        source = self.sources.get(ended.id)
        if source is None or source.inc != ended.inc:
            return None
        self._timers.cancel(ended.id)
        return self.sources.pop(ended.id)

    def want(self, source: SummarySource, frm: int, wanted: Wanted, now: Instant) -> list[Post]:
        """Set what is wanted from a source, and request it if necessary."""
        source.wanted = wanted
        if not wanted:
            source.held = None
        return self._request_if_needed(source, frm, now)

    def answered(self, addr: Address, message: Details, now: Instant) -> SummarySource | None:
        """Store a response and return its source; None unless it matches the request in flight."""
        source = self.sources.get(message.frm)
        if source is None or (source.addr, source.inc) != (addr, message.inc):
            return None
        if source.asked is None or source.asked[0] != message.number:
            return None
        source.held = Response(message.ver, source.asked[1], message.entries, now)
        source.asked = None
        source.backoff.reset()
        if message.ver >= source.summary.ver:
            self._timers.cancel(source.id)
        else:  # The response is already outdated: wait for the timer before retrying.
            probe("asking: answered with an older version")
        return source

    def _request_if_needed(self, source: SummarySource, frm: int, now: Instant) -> list[Post]:
        if source.satisfied:
            source.asked = None
            self._timers.cancel(source.id)
            return []
        if self._timers.is_set(source.id):
            return []
        self._number += 1
        timeout_ns = self._retry_ns * int(source.backoff.next())
        source.asked = self._number, source.wanted
        self._timers.set(source.id, Instant(now + timeout_ns))
        hashes = pack_hashes(source.wanted.hashes)
        ask = Ask(source.id, source.inc, frm, self._number, hashes, source.wanted.patterns)
        return [Post(source.addr, ask)]

    def wake(self, frm: int, now: Instant) -> list[Post]:
        """Retry the requests that timed out."""
        posts: list[Post] = []
        for identity in cast("Iterator[int]", self._timers.pop_due(now)):
            posts += self._request_if_needed(self.sources[identity], frm, now)
        return posts

    def next_deadline(self) -> Instant | None:
        """Return when `wake` must next be called."""
        return self._timers.next()
