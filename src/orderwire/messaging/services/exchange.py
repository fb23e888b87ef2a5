"""Carries requests to responders, and replies back.

Responders are advertised like readers, in an ordering domain of their own. Each message goes to one
member and names its service, so a request creates no writer, reader or topic.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from weakref import WeakSet

from msgspec.structs import replace

from orderwire.base import (
    NS_PER_S,
    LocalProtocolError,
    OrderwireError,
    PermissionDeniedError,
    ProcessId,
)
from orderwire.messaging.samples import Sample
from orderwire.messaging.services.calls import Address, CallRequest, ServiceCaller
from orderwire.messaging.services.messages import META, CallKind, Courier, Meta
from orderwire.messaging.services.responder import Handler, Responder
from orderwire.messaging.services.service import NoRespondersError, Service, topics_of
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.records.samples import Envelope

_LOG = logging.getLogger(__name__)

ADVERTISEMENT_S = 0.2
"""A request waits this long for a responder whose advertisement is still in flight."""
HANDSHAKE_S = 5.0
"""A request that has overtaken its sender's handshake waits this long for it."""
ACCEPTED_MAX = 65_536
ACCEPTED_BYTES_MAX = 256 << 20
"""Limits of one responder's unanswered requests. Further ones are rejected."""
_NAMES_MAX = 256


class _Backlog:
    """Counts the unanswered requests of one responder, so that it cannot overload another."""

    def __init__(self) -> None:
        self.requests = self.bytes = 0

    @property
    def is_full(self) -> bool:
        return self.requests >= ACCEPTED_MAX or self.bytes >= ACCEPTED_BYTES_MAX


class _Job:
    """A request, from its arrival until its reply has left."""

    def __init__(
        self,
        exchange: "ServiceExchange",
        request: Sample,
        meta: Meta,
        backlog: _Backlog,
        refusal: CallKind | None,
    ) -> None:
        self._exchange = exchange
        self.request, self.meta, self.backlog, self.refusal = request, meta, backlog, refusal
        self.member, self.name = meta.sender, request.topic
        self.deadline_ns = request.stamp + meta.timeout_s * NS_PER_S
        self.size = len(request.data)
        self._reply: Envelope | None = None

    def reply(self, kind: CallKind, data: bytes = b"") -> None:
        exchange = self._exchange
        if exchange.ended is None:
            meta = META.pack(kind, exchange.caller.me, self.meta.request, 0, 0.0)
            self._reply = Envelope(data, meta=meta)
            exchange.courier.send(self)

    def envelope(self) -> Envelope | None:
        # The caller may have left, and its id may now be another participant's.
        return self._reply if self._exchange.is_from(self.member, self.request) else None

    def left(self, error: OrderwireError | None) -> None:
        if error is not None:
            _LOG.error("cannot reply to %r from %s: %s", self.name, self.request.source, error)
        self._exchange.release(self)


class ServiceExchange:
    """One participant's responders and outstanding requests."""

    def __init__(self, me: ProcessId, domain: TopicDomain, joining: Callable[[], bool]) -> None:
        """`joining()` is true while a new participant is still connecting to other members."""
        self._loop = asyncio.get_running_loop()
        self.courier = Courier(me, domain)
        self.caller = ServiceCaller(me, domain, self.courier, self._loop.time)
        self.ended: LocalProtocolError | None = None
        """The error that later requests raise; None until `end`."""
        self._me = me
        self._domain = domain
        self._matching = domain.matching
        self._joining = joining
        self._responders: dict[int, Responder] = {}
        self._backlogs: dict[int, _Backlog] = {}
        """By the token of an open responder."""
        self._misdirected = _Backlog()
        """The requests for any other token."""
        self._working: WeakSet[Responder] = WeakSet()
        """Includes closed responders that still have requests."""
        self._found = lru_cache(_NAMES_MAX)(self._search)
        self._arrived: list[_Job] = []
        self._early: dict[ProcessId, tuple[list[_Job], asyncio.Task[None]]] = {}
        """By member, the requests that wait for its handshake, and the task that awaits it."""
        self._accepted = 0
        """The number of unfinished requests. `_idle` is set when it falls to 0."""
        self._idle = asyncio.Event()
        self._matching.table.inboxes[domain.key] = self
        self._matching.on_reset += self.caller.reset, self.courier.reset

    def responder(
        self, service: Service | str, handler: Handler, *, in_thread: bool, concurrency: int
    ) -> Responder:
        """Create and advertise a responder."""

        def withdraw() -> None:
            del self._responders[token], self._backlogs[token]
            self._matching.remove_responder(token)
            self._found.cache_clear()

        responder = Responder(
            service,
            handler,
            in_thread=in_thread,
            concurrency=concurrency,
            withdraw=withdraw,
            now=self._domain.clock.now,
        )
        name = responder.pattern.text
        if "*" not in name and not self._matching.table.may_read(self._me, name):
            raise PermissionDeniedError(f"answering {name!r} needs permission to subscribe to it")
        token = self._matching.add_responder(name)
        self._responders[token], self._backlogs[token] = responder, _Backlog()
        self._working.add(responder)
        return responder

    async def wait_responders(
        self, service: Service | str, count: int, timeout_s: float | None
    ) -> None:
        """Wait until a service has this many responders. Raises `TimeoutError`."""
        name = topics_of(service)[0].name
        if type(count) is not int or count < 1:
            raise LocalProtocolError(f"count={count!r} must be at least 1")
        await self._matching.wait_until(
            lambda: self.ended or len(self._find(name)) >= count, timeout_s
        )
        self._require_open()
        if (found := len(self._find(name))) < count:
            raise TimeoutError(
                f"{name!r} has {found} responders after {timeout_s} s, waited for {count}"
            )

    def start(self, request: CallRequest, finished: Callable[[], object]) -> bool:
        """Send a request, or return false if no responder is known. Raises LocalProtocolError."""
        self._require_open()
        name = request.name
        if not self._matching.table.may_write(self._me, name):
            raise PermissionDeniedError(f"requesting {name!r} needs permission to publish to it")
        if request.deadline is None:
            request.deadline = self._loop.time() + request.timeout_s
        if found := self._recipients(request):
            self.caller.start(request, found, finished)
        return bool(found)

    def _recipients(self, request: CallRequest) -> list[Address]:
        """A request to all spends up to half its time on the connections that are opening."""
        found = self._find(request.name)
        if request.to_all and self._matching.seeking and self._is_connecting(request.name):
            assert request.deadline is not None
            if request.deadline - self._loop.time() >= request.timeout_s / 2:
                return []
        return found

    def _is_connecting(self, name: str) -> bool:
        seeking = self._matching.seeking
        return self._joining() if seeking is None else seeking.awaits_responders(name)

    async def run(self, request: CallRequest) -> None:
        """Send a request and wait for its outcomes or its timeout. Raises `NoRespondersError`."""
        finished = self._loop.create_future()

        def wake() -> None:
            if not finished.done():
                finished.set_result(None)

        while not self.start(request, wake):
            await self._await_responder(request)
        timer = None
        if request.deadline is not None and request.deadline < math.inf:
            timer = self._loop.call_at(request.deadline, wake)
        try:
            await finished
        finally:
            if timer is not None:
                timer.cancel()
            if request.unanswered:
                self.caller.abandon(request)

    async def _await_responder(self, request: CallRequest) -> None:
        assert request.deadline is not None
        name, wait_s = request.name, min(ADVERTISEMENT_S, request.deadline - self._loop.time())
        await self._matching.wait_until(lambda: self.ended or self._recipients(request), wait_s)
        self._require_open()
        if not self._find(name) and (wait_s < ADVERTISEMENT_S or not self._is_connecting(name)):
            raise NoRespondersError(
                f"no responders for {name!r}; start one, or wait for it with wait_responders()"
            )

    def _find(self, name: str) -> list[Address]:
        return list(self._found(name, self._matching.changes))

    def _search(self, name: str, changes: int) -> list[Address]:
        """`changes` only keeps `_found` from returning an outdated result."""
        if self._matching.seeking is not None:
            self._matching.seeking.seek_responders(name)
        return [
            (member, each.token)
            for member, each in self._matching.subscribers(name)
            if each.domain == self._domain.key
        ]

    def put(self, samples: Sequence[Sample]) -> None:
        """Accept requests and replies. Handlers run afterwards, because they may write."""
        for sample in samples:
            if sample.meta is None or len(sample.meta) != META.size:
                continue
            meta = Meta(*META.unpack(sample.meta))
            if not self.is_from(meta.sender, sample):
                continue
            if meta.kind != CallKind.REQUEST:
                self.caller.receive(meta, replace(sample, meta=None))
            elif self.ended is None:
                self._accept(sample, meta)

    def _accept(self, request: Sample, meta: Meta) -> None:
        backlog, refusal = self._backlogs.get(meta.responder), None
        if backlog is None:
            backlog, refusal = self._misdirected, CallKind.CLOSED
        elif backlog.is_full:
            refusal = CallKind.OVERLOADED
        if backlog.requests >= 2 * ACCEPTED_MAX:  # not even the refusals leave
            return
        data = request.data if refusal is None else b""
        job = _Job(self, replace(request, data=data, meta=None), meta, backlog, refusal)
        self._accepted += 1
        backlog.requests += 1
        backlog.bytes += job.size
        if not self._arrived:
            self._domain.call_soon(self._dispatch_arrived)
        self._arrived.append(job)

    def release(self, job: _Job) -> None:
        """Stop counting a request that has been answered or dropped."""
        self._accepted -= 1
        job.backlog.requests -= 1
        job.backlog.bytes -= job.size
        if not self._accepted:
            self._idle.set()

    def is_from(self, member: ProcessId, sample: Sample) -> bool:
        """Return whether a member id belongs to the name that a sample has as its source."""
        members = self._domain.members
        return member < len(members) and members[member] == sample.source

    def _dispatch_arrived(self) -> None:
        arrived, self._arrived = self._arrived, []
        for job in arrived:
            # Until a member has connected, its id has an unchecked name and another's permissions.
            if self.ended is not None or self._matching.is_known(job.member):
                self._dispatch(job)
            elif job.member in self._early:
                self._early[job.member][0].append(job)
            else:
                task = self._loop.create_task(self._await_handshake(job.member))
                self._early[job.member] = [job], task

    async def _await_handshake(self, member: ProcessId) -> None:
        await self._matching.wait_known(lambda: (member,), HANDSHAKE_S)
        for job in self._early.pop(member)[0]:
            self._dispatch(job)

    def _dispatch(self, job: _Job) -> None:
        matching, responder = self._matching, self._responders.get(job.meta.responder)
        if not (
            self.ended is None
            and matching.is_known(job.member)
            and self.is_from(job.member, job.request)
            and matching.table.may_write(job.member, job.name)
        ):
            self.release(job)
        elif job.refusal is not None:
            job.reply(job.refusal)
        elif responder is None or not responder.pattern.matches(job.name):
            job.reply(CallKind.CLOSED)
        else:
            responder.answer(job)

    def _require_open(self) -> None:
        if self.ended is not None:
            raise self.ended

    async def finish(self, timeout_s: float) -> None:
        """Close the responders and let the accepted requests be answered."""
        for responder in list(self._responders.values()):
            responder.close()
        if self._accepted and self.ended is None:
            self._idle.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._idle.wait()

    def end(self, error: LocalProtocolError) -> None:
        """Cancel running handlers and fail outstanding requests with this error."""
        self.ended = error
        self.caller.end(error)
        self.courier.reset(None)
        self._matching.wake()
        for _, task in self._early.values():
            task.cancel()
        for responder in list(self._working):
            responder.cancel()
