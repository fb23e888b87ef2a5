"""Carries requests to responders, and replies back.

Responders are advertised like readers, in an ordering domain of their own. Each message goes to one
member and names its service, so a request creates no writer, reader or topic.
"""

import asyncio
import contextlib
import itertools
import math
import secrets
import struct
from collections.abc import Callable, Coroutine, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from msgspec.structs import replace

from orderwire.kernel import (
    BufferFullError,
    LocalProtocolError,
    MessageTooLargeError,
    PermissionDeniedError,
    ProcessId,
)
from orderwire.participant.bursts.writing import wrap
from orderwire.participant.envelopes import Envelope, HeaderValues, Key
from orderwire.participant.matching import Outlet
from orderwire.participant.qos import Unordered
from orderwire.participant.samples import Sample
from orderwire.participant.services.responder import Handler, Responder
from orderwire.participant.services.service import (
    HandlerError,
    NoRespondersError,
    RequestError,
    Service,
    to_bytes,
    topics_of,
)
from orderwire.participant.topic_domain import TopicDomain
from orderwire.participant.topics import Topic
from orderwire.participant.writer import DATA_BYTES_MAX, RETRY_PAUSE_S

REQUESTS = Unordered(domain="orderwire-requests")

REQUEST_TIMEOUT_S = 10.0
ADVERTISEMENT_S = 0.2
"""A request waits this long for a responder whose advertisement is still in flight."""
ACCEPTED_MAX = 65_536
ACCEPTED_BYTES_MAX = 256 << 20
"""Limits of a participant's unanswered requests. Further ones are rejected."""
ERROR_CHARACTERS_MAX = 4_096

_META = struct.Struct("<BHQQd")


class _Kind(IntEnum):
    REQUEST = 0
    REPLY = 1
    ERROR = 2
    CLOSED = 3
    OVERLOADED = 4


class _Meta(NamedTuple):
    kind: int
    sender: ProcessId
    request: int
    responder: int = 0
    timeout_s: float = 0.0


class Exchange:
    """One participant's responders and outstanding requests."""

    def __init__(self, me: ProcessId, domain: TopicDomain, joining: Callable[[], bool]) -> None:
        """`joining()` is true while a new participant is still connecting to other members."""
        self._me = me
        self._domain = domain
        self._matching = domain.matching
        self._joining = joining
        self._loop = asyncio.get_running_loop()
        self._responders: dict[int, Responder] = {}
        self._last_used: dict[int, int] = {}
        """Responder token → its latest request, for round-robin."""
        self._ids = itertools.count(secrets.randbits(62))  # a restart must not reuse them
        self._pending: dict[tuple[ProcessId, int], asyncio.Future[tuple[int, Sample] | None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._accepted_bytes = 0
        self._ended: LocalProtocolError | None = None
        self._matching.inboxes[domain.key] = self
        self._matching.on_reset.append(self._interrupt)

    def responder(
        self, service: Service | str, handler: Handler, *, in_thread: bool, concurrency: int
    ) -> Responder:
        """Create and advertise a responder."""

        def withdraw() -> None:
            del self._responders[token]
            self._matching.unsubscribe(token)

        responder = Responder(
            service, handler, in_thread=in_thread, concurrency=concurrency, withdraw=withdraw
        )
        name = responder.pattern.text
        if "*" not in name and not self._matching.may_read(self._me, name):
            raise PermissionDeniedError(f"answering {name!r} needs permission to subscribe to it")
        token = self._matching.subscribe(name, self._domain.key).token
        self._responders[token] = responder
        return responder

    async def wait_responders(
        self, service: Service | str, count: int, timeout_s: float | None
    ) -> None:
        """Wait until a service has this many responders. Raises `TimeoutError`."""
        name = topics_of(service)[0].name
        if type(count) is not int or count < 1:
            raise LocalProtocolError(f"count={count!r} must be at least 1")
        await self._matching.wait_until(
            lambda: self._ended or len(self._find(name)) >= count, timeout_s
        )
        self._require_open()
        if (found := len(self._find(name))) < count:
            raise TimeoutError(
                f"{name!r} has {found} responders after {timeout_s} s, waited for {count}"
            )

    async def request(
        self,
        service: Service | str,
        data: Any,
        key: Key,
        headers: HeaderValues,
        timeout_s: float | None,
        *,
        to_all: bool,
    ) -> list[Sample | Exception]:
        """Return the outcome of one responder, or of each. Raises `NoRespondersError`."""
        requests, replies = topics_of(service)
        name = requests.name
        if timeout_s is None:
            timeout_s = math.inf
        if not (isinstance(timeout_s, int | float) and timeout_s > 0):
            raise LocalProtocolError(f"timeout_s={timeout_s!r} must be positive, or None")
        if not self._matching.may_write(self._me, name):
            raise PermissionDeniedError(f"requesting {name!r} needs permission to publish to it")
        (envelope,) = wrap([_within_limit(to_bytes(requests, data, "request"))], key, headers)
        deadline = self._loop.time() + timeout_s
        while not (found := self._find(name)):
            wait_s = min(ADVERTISEMENT_S, deadline - self._loop.time())
            await self._matching.wait_until(lambda: self._find(name), wait_s)
            if not self._find(name) and (wait_s < ADVERTISEMENT_S or not self._joining()):
                break

        async def call(member: ProcessId, token: int) -> Sample | Exception:
            source = self._domain.members[member]
            try:
                return await self._call(member, token, replies, envelope, deadline)
            except RequestError as error:
                return error
            except TimeoutError:
                return TimeoutError(f"no reply to {name!r} from {source} within {timeout_s:g} s")

        self._require_open()
        if to_all and found:
            return await asyncio.gather(*itertools.starmap(call, found))
        outcome: Sample | Exception = NoRespondersError(
            f"no responders for {name!r}; start one, or wait for it with wait_responders()"
        )
        for responder in sorted(found, key=lambda each: self._last_used.get(each[1], 0)):
            outcome = await call(*responder)
            if not isinstance(outcome, NoRespondersError):
                break
        if isinstance(outcome, NoRespondersError):
            raise outcome
        return [outcome]

    def _find(self, name: str) -> list[tuple[ProcessId, int]]:
        return [
            (member, each.token)
            for member, each in self._matching.subscribers(name)
            if each.domain == self._domain.key
        ]

    async def _call(
        self, member: ProcessId, token: int, replies: Topic, envelope: Envelope, deadline: float
    ) -> Sample:
        name, source = replies.name, self._domain.members[member]
        if len(self._last_used) > ACCEPTED_MAX:
            self._last_used.clear()
        request = self._last_used[token] = next(self._ids)
        meta = _Meta(_Kind.REQUEST, self._me, request, token, deadline - self._loop.time())
        future = self._pending[member, request] = self._loop.create_future()
        try:
            async with asyncio.timeout_at(None if math.isinf(deadline) else deadline):
                answer = await future if await self._send(member, name, envelope, meta) else None
        finally:
            del self._pending[member, request]
        if answer is None:
            self._require_open()
            raise RequestError(f"{source} disconnected before it replied to {name!r}")
        reply: Sample
        kind, reply = answer
        if kind == _Kind.ERROR:
            text = reply.data.decode(errors="replace")
            failure = HandlerError(f"the handler of {name!r} at {source} failed with {text}")
            failure.responder, failure.error_type = source, text.partition(":")[0]
            raise failure
        if kind != _Kind.REPLY:
            state = "has closed" if kind == _Kind.CLOSED else "is overloaded"
            raise NoRespondersError(f"no responders for {name!r}: the one at {source} {state}")
        try:
            return (
                reply if replies.decode is None else replace(reply, data=replies.decode(reply.data))
            )
        except Exception as error:
            raise RequestError(
                f"cannot decode the reply to {name!r} from {source}: {error}"
            ) from error

    async def _send(self, member: ProcessId, name: str, envelope: Envelope, meta: _Meta) -> bool:
        """Send with backpressure; return false if the member is not connected."""
        outlet = Outlet(0, name, self._domain.key, me=self._me)
        outlet.expect(member)
        envelopes = [replace(envelope, meta=_META.pack(*meta))]
        if not self._matching.is_known(member):  # its request may have overtaken its handshake
            await self._matching.wait_known(lambda: (member,), ADVERTISEMENT_S)
        while self._ended is None and self._matching.is_known(member):
            with contextlib.suppress(BufferFullError):
                self._domain.write_envelopes(outlet, envelopes)
                return True
            await asyncio.sleep(RETRY_PAUSE_S)
            await self._domain.drain(outlet)
        return False

    def put(self, samples: Sequence[Sample]) -> None:
        """Accept requests and replies."""
        members = self._domain.members
        for sample in samples:
            if sample.meta is None or len(sample.meta) != _META.size:
                continue
            meta = _Meta(*_META.unpack(sample.meta))
            if meta.sender >= len(members) or members[meta.sender] != sample.source:
                continue
            sample = replace(sample, meta=None)
            if meta.kind != _Kind.REQUEST:
                future = self._pending.get((meta.sender, meta.request))
                if future is not None and not future.done():
                    future.set_result((meta.kind, sample))
            elif self._ended is None and self._matching.may_write(meta.sender, sample.topic):
                if len(self._tasks) < ACCEPTED_MAX and self._accepted_bytes < ACCEPTED_BYTES_MAX:
                    self._accepted_bytes += len(sample.data)
                    self._spawn(self._answer(sample, meta))
                elif len(self._tasks) < 2 * ACCEPTED_MAX:
                    self._spawn(self._reply(sample.topic, meta, _Kind.OVERLOADED))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer(self, request: Sample, meta: _Meta) -> None:
        name, responder = request.topic, self._responders.get(meta.responder)
        try:
            if responder is None or not responder.pattern.matches(name):
                await self._reply(name, meta, _Kind.CLOSED)
                return
            reply = await responder.answer(request, self._loop.time() + meta.timeout_s)
            if reply is not None:
                await self._reply(name, meta, _Kind.REPLY, _within_limit(reply))
        except (Exception, asyncio.CancelledError) as error:
            if self._ended is None:
                text = f"{type(error).__name__}: {error}"[:ERROR_CHARACTERS_MAX]
                await self._reply(name, meta, _Kind.ERROR, text.encode(errors="replace"))
        finally:
            self._accepted_bytes -= len(request.data)

    async def _reply(self, name: str, to: _Meta, kind: _Kind, data: bytes = b"") -> None:
        await self._send(to.sender, name, Envelope(data), _Meta(kind, self._me, to.request))

    def _interrupt(self, member: ProcessId | None) -> None:
        for (responder, _), future in self._pending.items():
            if member in (None, responder) and not future.done():
                future.set_result(None)

    def _require_open(self) -> None:
        if self._ended is not None:
            raise self._ended

    async def finish(self, timeout_s: float) -> None:
        """Close the responders and let the accepted requests be answered."""
        for responder in list(self._responders.values()):
            responder.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    def end(self, error: LocalProtocolError) -> None:
        """Cancel running handlers and fail outstanding requests with this error."""
        self._ended = error
        self._interrupt(None)
        self._matching.wake()
        for task in self._tasks - {asyncio.current_task()}:
            task.cancel()


def _within_limit(data: bytes) -> bytes:
    if len(data) > DATA_BYTES_MAX:
        raise MessageTooLargeError(
            f"payload of {len(data)} bytes is too large, at most {DATA_BYTES_MAX}; split it"
        )
    return data
