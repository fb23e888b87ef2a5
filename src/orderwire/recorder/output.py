"""Reads a bridge's `--out` topics, live or from the log."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable

from orderwire.base import ClosedError, MembershipLostError
from orderwire.base.caches import remember
from orderwire.base.errors import TopicRecreatedError
from orderwire.messaging.subscriber.commands import subscribe
from orderwire.messaging.transient.history import origin_of
from orderwire.net.waiting import all_of, first_of
from orderwire.participant import Participant, Reader, Sample
from orderwire.recorder.adapter import Adapter
from orderwire.recorder.membership import BridgeMembership, attempts, log_failure
from orderwire.recorder.outbound import Outbound, send_log
from orderwire.records.durability import Position, TransientLocal

HISTORIES_MAX = 16_384
"""Writers whose last values are recognised when they arrive again."""
_IDLE_DROP_CHECK_S = 1.0


class Output:
    """Reads the `--out` topics, and passes their samples to the adapter.

    It lasts as long as the process, and reads through one participant after another.
    """

    def __init__(
        self, adapter: Adapter, prefix: str, position: str | None, stop: asyncio.Event
    ) -> None:
        self.readers: list[Reader] = []
        self._adapter = adapter
        self._report = adapter.report
        self._prefix = prefix and f"{prefix}/"
        self._position = position
        self._stop = stop
        self._outbound = Outbound(adapter, prefix)
        self._newest: OrderedDict[int, int] = OrderedDict()
        """By a writer's history, the highest sequence number that has been queued."""
        self._queued_earlier: dict[int, int] = {}
        """The same when the present readers were created. They get the last values again."""

    @property
    def pending(self) -> int:
        """Samples that the other system has not acknowledged."""
        return self._outbound.pending + self._adapter.unacknowledged

    async def keep_serving(self, membership: BridgeMembership) -> None:
        """Call `serve` again after any failure, until the stop."""
        async for _ in attempts(self._stop):
            await first_of(membership.joined.wait(), self._stop.wait())
            if (participant := membership.recorder.participant) is None:
                continue
            self._report.set_problem("out", None)
            try:
                await first_of(self.serve(participant), participant.lost())
            except (MembershipLostError, ClosedError):
                pass  # the membership reports it
            except Exception as error:
                log_failure("the --out topics are read again", error)
                self._report.set_problem("out", "cannot send the --out topics", receives=True)

    async def serve(self, participant: Participant) -> None:
        """Send until the stop, and then until the other system has acknowledged everything."""
        participant._reporter.more_drops = self._report.drops_by_reason
        if not self._adapter.topics_out and participant._drops is not None:
            participant._drops.pause_s = _IDLE_DROP_CHECK_S  # its reports are only logged
        try:
            self._subscribe(participant)
            sending = self._send_logs(participant) if self._position else self._flush_at_stop()
            await first_of(self._outbound.run(), self._outbound.watch(), sending)
        except TopicRecreatedError:
            text = "--position may have skipped samples of a recreated Kafka topic"
            self._report.gap(text, reason=None)
            raise
        finally:
            for reader in list(participant._readers):  # also those of an incomplete `_subscribe`
                reader.close()

    def _subscribe(self, participant: Participant) -> None:
        patterns = [self._prefix + each for each in self._adapter.topics_out.patterns]
        if position := self._position:
            self.readers = [
                participant.reader(
                    pattern,
                    own=False,
                    start=Position(f"{position}:{pattern}" if index else position),
                )
                for index, pattern in enumerate(patterns)
            ]
            return
        self._queued_earlier = dict(self._newest)
        history = TransientLocal()
        hold = self._adapter.holds_writers
        self.readers = subscribe(
            participant,
            patterns,
            order=None,
            callback=self._put,
            own=False,
            durability=history,
            hold=hold,
        )

    def _put(self, sample: Sample) -> Awaitable[None] | None:
        topics = self._adapter.topics_out
        if topics.excluded and topics.excludes(sample.topic.removeprefix(self._prefix)):
            return None
        # The adapter of any other bridge starts again with each participant.
        if self._report.stores_first and (origin := origin_of(sample.meta)):
            history, sequence = origin
            if sequence <= self._queued_earlier.get(history, 0):
                return None
            newest = max(sequence, self._newest.get(history, 0))
            remember(self._newest, history, newest, HISTORIES_MAX)
        return self._outbound.put(sample)

    async def _flush_at_stop(self) -> None:
        await self._stop.wait()
        for reader in self.readers:
            reader.close()
            await reader.stopped()
        await self._outbound.flush()

    async def _send_logs(self, participant: Participant) -> None:
        prefix = self._prefix.removesuffix("/")
        stamp = participant._clocks.group_stamp
        senders = [
            send_log(reader, self.readers[:index], self._adapter, self._stop, prefix, stamp)
            for index, reader in enumerate(self.readers)
        ]
        await all_of(*senders)
