"""The request/reply methods of a participant."""

from abc import ABC, abstractmethod
from functools import partial
from typing import Any, cast

from orderwire.messaging.envelopes import HeaderValues, Key
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.process.guest_input import Sleeper
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.process.stalls import LoopBlockedError
from orderwire.messaging.samples import Sample
from orderwire.messaging.services.calls import REQUEST_TIMEOUT_S, CallRequest
from orderwire.messaging.services.exchange import ServiceExchange
from orderwire.messaging.services.responder import CONCURRENCY, Handler, Responder
from orderwire.messaging.services.service import Service


class Requesting(ABC):
    """Base class of `Participant` for request/reply."""

    _exchange: ServiceExchange | None

    @abstractmethod
    def _opened_exchange(self) -> ServiceExchange: ...

    def responder(
        self,
        service: Service | str,
        handler: Handler,
        *,
        in_thread: bool = False,
        concurrency: int = CONCURRENCY,
    ) -> Responder:
        """Answer requests until the responder or the participant is closed.

        Args:
            service: A `Service`, a name, or a pattern such as `valves/*`.
            handler: Function or coroutine function that takes the request as a `Sample` and
                returns the reply's payload. Its exceptions reach the caller as `HandlerError`.
            in_thread: Run a blocking handler in worker threads instead of the event loop.
            concurrency: Maximum number of handler calls at a time. Further requests wait.

        Raises:
            LocalProtocolError: An argument is invalid, or the participant is not open.
        """
        return self._opened_exchange().responder(
            service, handler, in_thread=in_thread, concurrency=concurrency
        )

    async def request(
        self,
        service: Service | str,
        data: Any = b"",
        *,
        key: Key = None,
        headers: HeaderValues = None,
        timeout_s: float | None = REQUEST_TIMEOUT_S,
    ) -> Sample:
        """Send a request to one responder and return its reply.

        Responders take turns, and those that answer are preferred. The handler runs at most once,
        and is not started after the timeout.

        Args:
            service: A `Service` or its name.
            data: Bytes, or a value of the service's request type.
            key: As for `Writer.write`.
            headers: As for `Writer.write`.
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Raises:
            NoRespondersError: The service has no available responder.
            HandlerError: The handler raised an exception.
            RequestError: The responder disconnected, or its reply cannot be decoded.
            TimeoutError: No reply arrived in time.
            LocalProtocolError: An argument is invalid, or the participant is not open.
        """
        request = CallRequest(service, data, key, headers, timeout_s, to_all=False)
        await self._opened_exchange().run(request)
        return request.reply()

    async def request_all(
        self,
        service: Service | str,
        data: Any = b"",
        *,
        key: Key = None,
        headers: HeaderValues = None,
        timeout_s: float | None = REQUEST_TIMEOUT_S,
    ) -> list[Sample | Exception]:
        """Send a request to every known responder. The arguments are those of `request`.

        Returns:
            Per responder, its reply or the exception that `request` would raise.

        Raises:
            NoRespondersError: The service has no responder.
            LocalProtocolError: An argument is invalid, or the participant is not open.
        """
        request = CallRequest(service, data, key, headers, timeout_s, to_all=True)
        await self._opened_exchange().run(request)
        return request.outcomes()

    async def wait_responders(
        self, service: Service | str, count: int = 1, timeout_s: float | None = None
    ) -> None:
        """Wait until a service has at least `count` responders, or raise `TimeoutError`."""
        await self._opened_exchange().wait_responders(service, count, timeout_s)

    def _request_blocking(self, owner: LoopThread, request: CallRequest) -> CallRequest:
        """Send a request from this thread, as a guest of a shared loop, and wait until it ends."""
        owner.require_guest()
        loop, exchange = cast(SharedLoop, owner.loop), self._exchange
        sleeper = Sleeper(loop)
        request.deadline = deadline = loop.time() + request.timeout_s  # the loop may be busy
        try:
            try:
                started = exchange is not None and loop.visit(exchange.start, request, sleeper.wake)
            except LoopBlockedError:
                started = False  # `run` waits longer
            if not started:
                owner.run(lambda: self._opened_exchange().run(request))
            else:
                loop.send_held()
                while not sleeper.wait(deadline) and loop.time() < deadline:
                    pass  # one wait has an upper limit
        finally:
            if exchange is not None and request.unanswered:
                loop.visit_or_post(partial(exchange.caller.abandon, request))
        return request
