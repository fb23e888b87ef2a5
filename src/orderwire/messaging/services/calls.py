"""The caller's side of request/reply: choosing a responder, and matching its reply.

A request goes to the responder with the fewest of this caller's requests outstanding, and among
those to the one that was used longest ago. A responder that recently left a request unanswered is
the last choice.

A handler must run at most once, so a request is sent again only after a responder has explicitly
refused it. After a timeout or a disconnection the outcome is unknown, and the caller gets an error.
"""

import itertools
import math
import secrets
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from orderwire.base import LocalProtocolError, OrderwireError, ProcessId
from orderwire.messaging.bursts.writing import wrap
from orderwire.messaging.envelopes import HeaderValues, Key
from orderwire.messaging.samples import Sample
from orderwire.messaging.services.messages import META, CallKind, Courier, Meta
from orderwire.messaging.services.service import (
    HandlerError,
    NoRespondersError,
    RequestError,
    Service,
    to_bytes,
    topics_of,
)
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.records.samples import Envelope

REQUEST_TIMEOUT_S = 10.0
AVOID_S, AVOID_S_MAX = 5.0, 60.0
"""How long a responder that left a request unanswered is the last choice. It doubles each time."""
_RECORDS_MAX = 65_536
_REFUSALS: dict[int, str] = {CallKind.CLOSED: "has closed", CallKind.OVERLOADED: "is overloaded"}

Address = tuple[ProcessId, int]
"""A responder's member and token."""


class CallRequest:
    """The validated arguments of a request. Any thread may create it and read its outcomes."""

    def __init__(
        self,
        service: Service | str,
        data: Any,
        key: Key = None,
        headers: HeaderValues = None,
        timeout_s: float | None = REQUEST_TIMEOUT_S,
        *,
        to_all: bool,
    ) -> None:
        """Raises LocalProtocolError."""
        requests, replies = topics_of(service)
        self.name, self._decode = requests.name, replies.decode
        self.timeout_s = math.inf if timeout_s is None else timeout_s
        if not (isinstance(self.timeout_s, int | float) and self.timeout_s > 0):
            raise LocalProtocolError(f"timeout_s={timeout_s!r} must be positive, or None")
        (self.envelope,) = wrap([to_bytes(requests, data, "request")], key, headers)
        self.to_all = to_all
        self.deadline: float | None = None
        """In the event loop's time; set when the request is made."""
        self.calls: list[_Call] = []
        self.unanswered = 0
        self.finished: Callable[[], object] = int

    def reply(self) -> Sample:
        """Return the only responder's reply, or raise its failure."""
        reply = self.calls[0].outcome
        if type(reply) is Sample and self._decode is None:
            return reply
        if isinstance(outcome := self._outcome(self.calls[0]), Exception):
            raise outcome
        return outcome

    def outcomes(self) -> list[Sample | Exception]:
        """Return each responder's reply or failure. Raises what failed in this participant."""
        return [self._outcome(call) for call in self.calls]

    def _outcome(self, call: "_Call") -> Sample | Exception:
        reply = call.outcome
        if reply is None:
            return TimeoutError(
                f"no reply to {self.name!r} from {call.source} within {self.timeout_s:g} s"
            )
        if isinstance(reply, Exception) and not isinstance(reply, RequestError):
            raise reply
        if isinstance(reply, Exception) or self._decode is None:
            return reply
        try:
            return replace(reply, data=self._decode(reply.data))
        except Exception as error:
            problem = f"cannot decode the reply to {self.name!r} from {call.source}: {error}"
            failure = RequestError(problem)
            failure.__cause__ = error
            return failure


class _Record:
    """How a responder has served this participant."""

    def __init__(self) -> None:
        self.outstanding = self.last_used = 0
        self.avoid_s = self.avoided_until = 0.0


class _Call:
    """A request to one of these responders, which are tried from the last."""

    member: ProcessId
    token: int
    id: int
    source: str
    record: _Record

    def __init__(
        self, caller: "ServiceCaller", request: CallRequest, candidates: list[Address]
    ) -> None:
        self._caller = caller
        self.request: CallRequest | None = request
        """None once it has an outcome or is abandoned."""
        self.name = request.name
        self.candidates = candidates
        self.retried = False
        self.outcome: Sample | Exception | None = None

    def envelope(self) -> Envelope | None:
        if (request := self.request) is None or request.deadline is None:
            return None
        if (left_s := request.deadline - self._caller.time()) <= 0:
            return None
        meta = META.pack(CallKind.REQUEST, self._caller.me, self.id, self.token, left_s)
        return replace(request.envelope, meta=meta)

    def left(self, error: OrderwireError | None) -> None:
        if error is not None:
            self._caller.finish(self, error)


class ServiceCaller:
    """The outstanding requests of one participant. No method waits, so a request needs no task."""

    def __init__(
        self, me: ProcessId, domain: TopicDomain, courier: Courier, time: Callable[[], float]
    ) -> None:
        self.me, self.time = me, time
        self.pending: dict[ProcessId, dict[int, _Call]] = {}
        """The calls that await a response, by member and request id."""
        self._domain = domain
        self._courier = courier
        self._records: dict[ProcessId, dict[int, _Record]] = {}
        """How each responder has served this caller, by member and token."""
        self._ids = itertools.count(secrets.randbits(62))  # a restart must not reuse them

    def start(
        self, request: CallRequest, found: list[Address], finished: Callable[[], object]
    ) -> None:
        """Send a request. `finished` is called once it has all its outcomes."""
        if request.to_all:
            request.calls = [_Call(self, request, [each]) for each in found]
        else:
            if len(found) > 1:
                found.sort(key=partial(self._rank, self.time()))
            request.calls = [_Call(self, request, found[::-1])]
        request.unanswered, request.finished = len(request.calls), finished
        for call in request.calls:
            self._send(call)

    def abandon(self, request: CallRequest) -> None:
        """Stop waiting for a request, which has timed out or was cancelled."""
        request.finished = int
        now = self.time()
        for call in request.calls:
            if call.request is not None:
                record = call.record
                if record.avoided_until <= now:
                    record.avoid_s = min(2 * record.avoid_s or AVOID_S, AVOID_S_MAX)
                    record.avoided_until = now + record.avoid_s
                self.finish(call, None)

    def receive(self, meta: Meta, reply: Sample) -> None:
        """Take a responder's message. It sends nothing, so a delivery may call it."""
        if (call := self.pending.get(meta.sender, {}).get(meta.request)) is None:
            return
        if meta.kind in (CallKind.REPLY, CallKind.ERROR):
            call.record.avoid_s = call.record.avoided_until = 0.0
            self.finish(call, reply if meta.kind == CallKind.REPLY else _handler_error(call, reply))
            return
        if meta.kind == CallKind.EXPIRED and not call.candidates:
            # The group time has stepped or differs by more than the time that is left.
            if call.retried:
                return
            call.retried, call.candidates = True, [(call.member, call.token)]
        if call.candidates:
            self._domain.call_soon(partial(self._retry, call, meta.request))
        else:
            problem = f"the one at {call.source} {_REFUSALS.get(meta.kind, 'refused the request')}"
            self.finish(call, NoRespondersError(f"no responders for {call.name!r}: {problem}"))

    def reset(self, member: ProcessId) -> None:
        """Fail the requests to a member whose connection has ended."""
        self._records.pop(member, None)
        for call in list(self.pending.get(member, {}).values()):
            self.finish(call, _disconnected(call))

    def end(self, error: LocalProtocolError) -> None:
        """Fail all requests."""
        for call in [call for calls in self.pending.values() for call in calls.values()]:
            self.finish(call, error)

    def finish(self, call: _Call, outcome: Sample | Exception | None) -> None:
        """Give a call its outcome, unless it has one."""
        if (request := call.request) is not None:
            self._release(call)
            call.request, call.outcome = None, outcome
            request.unanswered -= 1
            if not request.unanswered:
                request.finished()

    def _rank(self, now: float, address: Address) -> tuple[bool, int, int]:
        record = self._record(*address)
        return record.avoided_until > now, record.outstanding, record.last_used

    def _record(self, member: ProcessId, token: int) -> _Record:
        records = self._records.setdefault(member, {})
        if (record := records.get(token)) is None:
            if len(records) >= _RECORDS_MAX:  # most are of closed responders
                records.clear()
            record = records[token] = _Record()
        return record

    def _retry(self, call: _Call, refused: int) -> None:
        if call.request is not None and call.id == refused:
            self._release(call)
            self._send(call)

    def _send(self, call: _Call) -> None:
        call.member, call.token = member, token = call.candidates.pop()
        call.source, call.record = self._domain.members[member], self._record(member, token)
        call.id = call.record.last_used = next(self._ids)
        call.record.outstanding += 1
        self.pending.setdefault(member, {})[call.id] = call
        if self._domain.matching.is_known(member):
            self._courier.send(call)
        else:
            self.finish(call, _disconnected(call))

    def _release(self, call: _Call) -> None:
        calls = self.pending.get(call.member, {})
        if calls.pop(call.id, None) is not None:
            call.record.outstanding -= 1
            if not calls:
                del self.pending[call.member]


def _disconnected(call: _Call) -> RequestError:
    return RequestError(f"{call.source} disconnected before it replied to {call.name!r}")


def _handler_error(call: _Call, reply: Sample) -> HandlerError:
    text = reply.data.decode(errors="replace")
    failure = HandlerError(f"the handler of {call.name!r} at {call.source} failed with {text}")
    failure.responder, failure.error_type = call.source, text.partition(":")[0]
    return failure
