"""Decides which holder appends the samples that a writer has left behind.

Holders claim a stream in the total order, and the first claimant in the view appends it. It
withdraws its claim when it has finished or failed. Holders whose group does not work, or that are
excluded, begin one after another instead.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection

from orderwire.base import LocalProtocolError, ProcessId
from orderwire.messaging.total.durable.appending import GAP_ATTEMPTS, Remainder, Takeover
from orderwire.messaging.total.durable.held import HeldStream, HeldStreams
from orderwire.messaging.total.durable.log_access import LogAccess
from orderwire.messaging.total.durable.reports import DurableReport, LoggedUpTo, ReportChannel
from orderwire.messaging.total.seats import Seat
from orderwire.spool.scan import STREAMS_MAX
from orderwire.spool.upload.brokers import is_denied, kafka

_LOG = logging.getLogger(__name__)

SILENT_S = 2.0
"""A disconnected writer that reports nothing for this long may have died without a view change."""
ALONE_S = 2.5
ALONE_OWN_S = 1.0
STAGGER_S = 0.25
"""Without its group, a holder waits `ALONE_S`, plus this for each member before it in the view."""
RETRY_S = 1.0
REFUSALS_MAX = 10
"""Samples are dropped after this many refusals. The pause doubles after each."""
TAKEOVERS_MAX = 4
_POLL_S = 0.01


class Takeovers:
    """One member's claims and running takeovers."""

    def __init__(
        self,
        log: LogAccess,
        held: HeldStreams,
        channel: ReportChannel,
        connection: Callable[[Seat], int],
        *,
        is_fixed: bool,
    ) -> None:
        self.claimed: tuple[int, ...] = ()
        """The claims that this member sent last."""
        self.claimants: dict[int, list[ProcessId]] = {}
        """By stream, in the order of their claims."""
        self._log = log
        self._held = held
        self._channel = channel
        self._connection = connection
        self._is_fixed = is_fixed
        self._me: ProcessId | None = None
        self._rank = 0
        self._claimed_at = 0.0
        self._running: dict[str, tuple[asyncio.Task[None], list[HeldStream]]] = {}
        """By Kafka topic."""

    def install(self, me: ProcessId, stayed: Collection[ProcessId], rank: int) -> None:
        """Forget the claims of members that have left."""
        self._me = me
        self._rank = rank
        for member in {each for members in self.claimants.values() for each in members}:
            if member not in stayed:
                self.receive(member, ())

    def leave(self) -> None:
        """Forget all claims."""
        self.claimed = ()
        self.claimants = {}

    def receive(self, member: ProcessId, claims: Collection[int]) -> None:
        """Replace a member's claims. It keeps its position for each stream that it claims again."""
        for stream in self.claimants.keys() - claims:
            self.claimants[stream] = [each for each in self.claimants[stream] if each != member]
            if not self.claimants[stream]:
                del self.claimants[stream]
        for stream in claims:
            if member not in (members := self.claimants.setdefault(stream, [])):
                members.append(member)

    def step(self, *, may_claim: bool) -> None:
        """Update the claims, and begin the takeovers that are due."""
        now = time.monotonic()
        wanted = [each for each in self._held.active if self._is_wanted(each, now)]
        claims = tuple(each.info.id for each in wanted)
        is_probe_due = claims and self._channel.is_idle and now > self._claimed_at + RETRY_S
        is_due = may_claim and (claims != self.claimed or is_probe_due)
        if is_due and self._channel.send(DurableReport(claims=claims)):
            self.claimed = claims
            self._claimed_at = now
        for task, streams in self._running.values():
            if not task.cancelling() and not all(map(self._is_abandoned, streams)):
                task.cancel()  # a writer has proved to be alive
        due: dict[str, list[HeldStream]] = {}
        for stream in filter(self._is_turn, wanted):
            due.setdefault(stream.kafka_topic, []).append(stream)
        for name, streams in due.items():
            if name not in self._running and len(self._running) < TAKEOVERS_MAX:
                self._start(name, streams[:STREAMS_MAX])

    def _is_abandoned(self, stream: HeldStream) -> bool:
        if stream.is_orphan or stream.is_own:
            return stream.is_orphan
        connection = self._connection(stream.writer)
        return not connection or stream.connection not in (0, connection)

    def _is_wanted(self, stream: HeldStream, now: float) -> bool:
        if now < stream.retry_at or not self._is_abandoned(stream):
            return False
        return stream.is_orphan or now > stream.progress_at + SILENT_S

    def _is_turn(self, stream: HeldStream) -> bool:
        alone_s = ALONE_OWN_S if stream.is_own else ALONE_S + self._rank * STAGGER_S
        if self._channel.unconfirmed_s > alone_s:
            return True
        return self._is_first(stream) and (stream.is_orphan or self._is_fixed)

    def _is_first(self, stream: HeldStream) -> bool:
        return self.claimants.get(stream.info.id, [])[:1] == [self._me]

    def _start(self, name: str, streams: list[HeldStream]) -> None:
        # Only the group knows that a writer has left. A spool may have further samples to upload.
        fences = all(
            self._is_first(each) and each.is_orphan and not each.info.is_spooled for each in streams
        )
        task = asyncio.create_task(self._run(Takeover(self._log, streams, fences=fences)))
        self._running[name] = task, streams
        task.add_done_callback(lambda _: self._running.pop(name))

    async def _run(self, takeover: Takeover) -> None:
        remainders = takeover.remainders.values()
        refusal = ""
        is_done = False
        try:
            await takeover.run()
            is_done = True
        except LocalProtocolError as error:
            refusal = str(error)
        except TimeoutError as error:
            _LOG.warning("retrying to append the samples of a former member: %s", error)
        except kafka().KafkaException as failure:
            if is_denied(cause := self._log.brokers.rejection or failure.args[0]):
                refusal = cause.str()
            else:
                self._log.brokers.report(cause)
        finally:
            for each in remainders:
                each.held.retry_at = time.monotonic() + RETRY_S
        if is_done:
            self._log.brokers.recovered()
        news = [
            LoggedUpTo(each.held.info.id, each.logged)
            for each in remainders
            if each.logged > each.held.logged
        ]
        for progress in news:
            self._held.advance(progress)
        if news:
            self._channel.send(DurableReport(progress=tuple(news)))
        for each in remainders:
            if refusal or each.refusal:
                self._refused(each, refusal or each.refusal)
            elif is_done:
                self._finished(each)

    def _finished(self, remainder: Remainder) -> None:
        stream = remainder.held
        if remainder.logged < remainder.last and stream.stops_at_gap < GAP_ATTEMPTS:
            stream.stops_at_gap += 1
        else:
            self._held.release(stream, remainder.last)
        if remainder.appended:
            _LOG.info(
                "appended %d samples of %r for %r",
                *(remainder.appended, stream.info.topic, stream.writer.name),
            )

    def _refused(self, remainder: Remainder, refusal: str) -> None:
        stream = remainder.held
        stream.refusals = stream.refusals + 1
        stream.refusal = refusal
        stream.retry_at = time.monotonic() + RETRY_S * 2**stream.refusals
        if is_last := stream.refusals >= REFUSALS_MAX:
            self._held.release(stream, remainder.last)
        _LOG.error(
            "cannot append the samples of %r that %r has left unlogged: %s. %s; a replay fails "
            "there unless a member may read and write Kafka topic %r",
            *(stream.info.topic, stream.writer.name, refusal),
            *("Dropping them" if is_last else "Retrying later", stream.kafka_topic),
        )

    async def finish(self, timeout_s: float) -> None:
        """Wait for the samples whose writers are gone, unless the log is unavailable."""
        targets = {
            each: each.messages[-1].sequences[-1]
            for each in self._held.active
            if self._is_abandoned(each) and not each.is_own
        }

        def unlogged() -> list[HeldStream]:
            return [each for each, last in targets.items() if each.messages and each.logged < last]

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not (self._log.brokers.failing or all(each.refusal for each in unlogged())):
                    await asyncio.sleep(_POLL_S)
        for each in unlogged():
            _LOG.warning(
                "closing, although the log may lack samples of %r from %r",
                *(each.info.topic, each.writer.name),
            )

    async def close(self) -> None:
        """Stop the running takeovers."""
        tasks = [task for task, _ in self._running.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
