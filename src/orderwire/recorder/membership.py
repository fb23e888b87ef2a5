"""Keeps a recording bridge in its discovery domain, without ever interrupting its recording."""

import asyncio
import errno
import logging
from collections.abc import AsyncIterator, Callable

from orderwire.base import LocalProtocolError, MembershipLostError, OrderwireError
from orderwire.base.backoff import Backoff
from orderwire.messaging.store_first import LEAVE_S, Recorder
from orderwire.messaging.subscriber.commands import opened
from orderwire.net.waiting import first_of
from orderwire.participant import Participant
from orderwire.recorder.report import Report

_LOG = logging.getLogger(__name__)

REJOIN_MIN_S = 0.5
REJOIN_MAX_S = 10.0
START_S = 1.0
"""The longest wait for the first join, which lets running readers get the first messages."""


async def attempts(stop: asyncio.Event) -> AsyncIterator[None]:
    """Yield once per attempt until the stop, with pauses that grow while attempts fail quickly."""
    loop = asyncio.get_running_loop()
    backoff = Backoff(REJOIN_MIN_S, REJOIN_MAX_S)
    while not stop.is_set():
        began = loop.time()
        yield
        if loop.time() - began > REJOIN_MAX_S:
            backoff.reset()
        await first_of(asyncio.sleep(backoff.next()), stop.wait())


def log_failure(what: str, error: Exception) -> None:
    """Log a failure that the recording survives, with a traceback if it is a bug."""
    is_expected = isinstance(error, OSError | OrderwireError)
    _LOG.error("%s; recording continues, and %s", error, what, exc_info=not is_expected)


class BridgeMembership:
    """Attaches one participant after another to a recorder.

    It alternates between *joining* and being a *member*, for which `joined` is set. A failure or an
    exclusion closes the participant, and another one joins after a pause. `leave` ends both states.

    Attributes:
        joined (asyncio.Event): Set while `recorder.participant` knows the running members.
    """

    def __init__(
        self, recorder: Recorder, create: Callable[[], Participant], report: Report
    ) -> None:
        """Start to join, with the participants that `create` returns."""
        self.recorder = recorder
        self._create = create
        self._report = report
        self.joined = asyncio.Event()
        self._leave = asyncio.Event()
        self._is_starting = True
        """True until `wait_started` returns. Until then, a wrong option is raised, not retried."""
        self._running = asyncio.create_task(self._run())

    async def wait_started(self) -> None:
        """Wait briefly for the first join. Raises its error if an option is wrong."""
        await first_of(self.joined.wait(), asyncio.wait([self._running], timeout=START_S))
        self._is_starting = False
        if self._running.done():
            self._running.result()

    async def leave(self) -> None:
        """Close the participant, or stop trying to join."""
        self._leave.set()
        await self._running

    async def _run(self) -> None:
        async for _ in attempts(self._leave):
            try:
                await self._be_member()
            except InterruptedError:
                pass
            except Exception as error:
                is_closing = self._leave.is_set() and not isinstance(error, MembershipLostError)
                if is_closing or (self._is_starting and _is_wrong_option(error)):
                    raise
                log_failure("live delivery resumes once the bridge has joined", error)

    async def _be_member(self) -> None:
        participant = self._create()
        self.recorder.lend_to(participant)
        async with opened(participant, self._leave):
            try:
                self.recorder.attach(participant)
                await first_of(self._serve(participant), self._leave.wait())
            finally:
                self.joined.clear()
                self._report.set_connected("orderwire", False)
                self.recorder.detach()
                await participant.close(linger_s=LEAVE_S)

    async def _serve(self, participant: Participant) -> None:
        await participant.connect_to_readers()
        self._report.set_connected("orderwire", True)
        self.joined.set()
        await participant.lost()


def _is_wrong_option(error: Exception) -> bool:
    if isinstance(error, OSError):
        return error.errno == errno.EADDRINUSE
    if isinstance(error, MembershipLostError):
        return False
    return isinstance(error, LocalProtocolError | ModuleNotFoundError)
