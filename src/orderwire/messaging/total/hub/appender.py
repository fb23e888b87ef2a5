"""The one voter that appends a group's persistent messages, in transactions.

The hubs appoint it in their shared state. After any failure it starts again from the log's
`Register`, as its successor would. If it makes no progress, it resigns, and the next voter tries.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from orderwire.base import NS_PER_S, LocalProtocolError, PersistenceError, RemoteProtocolError
from orderwire.base.backoff import Backoff
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.total.durable.log_access import LogAccess
from orderwire.messaging.total.durable.log_tail import find_last_samples
from orderwire.messaging.total.hub.messages import (
    Change,
    Diverged,
    HubRefusal,
    Logged,
    LogRefused,
    Resigned,
)
from orderwire.messaging.total.hub.records import RecordEpoch, Unlogged, checked
from orderwire.messaging.total.hub.register import Register
from orderwire.messaging.total.hub.state import HubState
from orderwire.messaging.total.hub.transactions import HubTransactions, LogRecord
from orderwire.messaging.total.sockets.voting import VotingNode
from orderwire.records.names import GROUPS_PREFIX, topic_name
from orderwire.spool.upload.appender import PARTITIONS_S
from orderwire.spool.upload.brokers import RETRY_S, is_denied, kafka
from orderwire.spool.upload.kafka_topics import REFUSALS

_LOG = logging.getLogger(__name__)

PATIENCE_SESSIONS = 2
PATIENCE_SESSIONS_MAX = 8
"""How long an appender may make no progress. It doubles with each resignation."""
DENIED_S = 1.0
"""The pause before the next voter tries, once all have been denied."""
BATCH_BYTES = 4 << 20
BATCH_SAMPLES = 2_048
_NO_TRANSACTIONS = "UNSUPPORTED_FOR_MESSAGE_FORMAT"
_RECORD_REFUSALS = {
    *REFUSALS,
    "INVALID_RECORD",
    "_INVALID_DIFFERENT_RECORD",
    "MSG_SIZE_TOO_LARGE",
    "RECORD_LIST_TOO_LARGE",
    "TOPIC_AUTHORIZATION_FAILED",
    _NO_TRANSACTIONS,
}


class Appointment(NamedTuple):
    """One term of an appender."""

    state: HubState
    term: int
    view: int
    """The voters' view in which it began."""
    order: Callable[[Change], None]
    """Submits an operation to the hubs."""


class Appending:
    """A voter's part in writing the log.

    Args:
        log: The voter's brokers.
        log_id: Identifies the group there.
        node: The voter's part of the view service.
        is_used: Whether the voter itself writes or replays a Kafka topic.
    """

    def __init__(
        self, log: LogAccess, log_id: str, node: VotingNode, is_used: Callable[[str], bool]
    ) -> None:
        self.log = log
        self.log_id = log_id
        self.node = node
        self.is_used = is_used
        self.changed = asyncio.Event()
        """Set after each change of the hubs' state."""
        self._running: tuple[Appointment, asyncio.Task[None]] | None = None
        """The present term and its task; None unless this voter is the appender."""
        self._preloading: asyncio.Task[Any] | None = None
        self._last_problem = ""

    def follow(self, appointment: Appointment | None) -> None:
        """Act on a change of the hubs' state, in which this voter may be the appender."""
        if self._preloading is None and self.log.is_usable:  # so that it can take over quickly
            self._preloading = asyncio.create_task(asyncio.to_thread(kafka))
        if self._running and (appointment is None or appointment.term != self._running[0].term):
            self.stop()
        if appointment is not None and self._running is None:
            self._running = appointment, asyncio.create_task(_Appender(self, appointment).run())
        self.changed.set()

    def stop(self) -> None:
        """End the present term, if any."""
        if self._running is not None:
            self._running[1].cancel()
            self._running = None

    def report(self, problem: str) -> None:
        """Log why this voter cannot append, unless that has not changed."""
        if problem and problem != self._last_problem:
            _LOG.warning("group %r delivers no persistent samples: %s", self.node.group, problem)
        self._last_problem = problem


class _Appender:
    """Runs one term, and is cancelled when that ends.

    States and transitions:

    - *Claiming*: it fences the earlier producers and reads the register. Unless there is an
      `_objection`, it commits its own register and appends.
    - *Appending* one batch in each transaction. After a Kafka error it claims again. If the log has
      refused a batch, it then appends those messages singly, to find the stream at fault.
    - *Resigned*, after an objection, a denied claim, any other error, or too long without progress.
    """

    def __init__(self, appending: Appending, appointment: Appointment) -> None:
        self._appending = appending
        self._brokers = appending.log.brokers
        self._state, self._term, view, self._order = appointment
        self._appointed = view, self._term
        self._name = GROUPS_PREFIX + appending.log_id
        self._singly_through = 0
        """The last ticket of a refused batch, until it has been passed; otherwise 0."""
        self._is_timed = True
        """False once the brokers have refused a record's timestamp."""
        self._batch: list[Unlogged] = []
        """The latest batch of this producer; empty before its first."""
        self._counted_at = 0.0
        """The event loop's time of the last request for a topic's partition count."""
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Append until this term ends."""
        try:
            async with asyncio.timeout(None) as self._deadline:
                problem = await self._keep_appending()
        except TimeoutError:
            problem = f"no transaction on {self._brokers} has succeeded in time"
        except (LocalProtocolError, PersistenceError) as error:
            problem = await self._fail_writers(str(error), is_denied=False)
        except Exception as error:
            _LOG.exception("the appender of group %r has failed", self._appending.node.group)
            problem = await self._fail_writers(repr(error), is_denied=False)
        self._appending.report(problem)
        self._order(Resigned(self._term, problem))

    def _begin_work(self) -> None:
        if self._deadline.when() is None:
            doubled = PATIENCE_SESSIONS << min(self._state.resignations, PATIENCE_SESSIONS_MAX)
            session_s = self._appending.node.settings.session_ns / NS_PER_S
            patience_s = min(doubled, PATIENCE_SESSIONS_MAX) * session_s
            self._deadline.reschedule(self._loop.time() + patience_s)

    async def _keep_appending(self) -> str:
        """Return why this voter cannot continue."""
        brokers = self._brokers
        brokers.require_encryption(brokers.servers or "", f"Kafka topic {self._name!r}")
        backoff = Backoff(RETRY_S / 20, RETRY_S)
        while True:
            self._begin_work()
            self._batch = []
            transactions = HubTransactions(
                brokers, self._name, sends_singly=self._singly_through > 0
            )
            try:
                register = await transactions.claim()
                if problem := await self._objection(register):
                    return problem
                await self._append_from(register, transactions)
                backoff.reset()
            except kafka().KafkaException as failure:
                error = failure.args[0]
                if not self._batch and _is_forbidden(cause := brokers.rejection or error):
                    return await self._fail_writers(self._advice(cause), is_denied=True)
                await self._handle(error)
                await asyncio.sleep(backoff.next())
            finally:
                transactions.close()

    async def _objection(self, register: Register) -> str:
        """Return why this voter must not append after this register, if there is a reason."""
        node = self._appending.node
        state = self._state
        if (founding := node.founding) is None:
            return "this voter's founding has ended"
        if register.fences(founding):
            why = f"the log belongs to founding {register.founding} of the group, a later one"
            node.fence(founding.lineage, why)
            return why
        if register.outranks(founding, self._appointed):
            self._deadline.reschedule(None)
            await asyncio.sleep(PATIENCE_SESSIONS * node.settings.session_ns / NS_PER_S)
            return (
                f"a voter of the later view {register.appointed[0]} has used the log. If the "
                "voters' directories are from a backup, found the group again"
            )
        if state.logged > (register.ticket if register.era == state.era else 0):
            why = (
                f"{self._brokers} have lost samples that the group has delivered; rebuild the "
                "state with a new reader"
            )
            self._order(Diverged(self._term, why))
            return why
        return ""

    async def _append_from(self, register: Register, transactions: HubTransactions) -> None:
        """Append until the producer must be replaced. Raises KafkaException."""
        node = self._appending.node
        assert node.founding is not None
        register = register.claimed(node.founding, self._appointed, self._state.era)
        await transactions.commit((), register)
        node.outrank(register.founding)
        recording = RecordEpoch(register, self._appending.log_id.encode())
        if register.ticket > self._state.logged or not self._state.waiting:
            self._order(Logged(self._term, register.ticket, {}))
        while not 0 < self._singly_through <= register.ticket:
            batch = self._batch = await self._next_batch(register.ticket)
            self._begin_work()
            await self._prepare(batch, recording, transactions)
            records: list[LogRecord] = []
            correction_ns = self._appending.log.wall.correction_ns()
            causes = {
                each.ticket: recording.add(each, records, correction_ns, is_timed=self._is_timed)
                for each in batch
            }
            register = replace(register, ticket=batch[-1].ticket, past=recording.past)
            if recording.has_routers:
                live = {key for each in self._state.clients.values() for key in each.streams}
                register = replace(register, routers=recording.router_states(live))
            await transactions.commit(records, register)
            self._order(Logged(self._term, register.ticket, causes))
            self._brokers.recovered()
            self._appending.report("")
            self._deadline.reschedule(None)
        self._singly_through = 0

    async def _next_batch(self, logged: int) -> list[Unlogged]:
        while True:
            batch: list[Unlogged] = []
            size = samples = 0
            for message in self._state.waiting:
                client = self._state.clients[message.session]
                stream = message.parts[-1].stream
                if message.ticket <= logged or stream not in client.streams:
                    continue
                try:
                    batch.append(checked(message, client, self._is_used))
                except RemoteProtocolError as error:
                    if not batch:
                        self._order(LogRefused(self._term, HubRefusal(stream, str(error), True)))
                    break
                size += sum([len(each.payload) for each in message.parts])
                samples += len(batch[-1].entry.envelopes)
                if self._singly_through or size >= BATCH_BYTES or samples >= BATCH_SAMPLES:
                    break
            if batch:
                return batch
            self._deadline.reschedule(None)
            await self._next_change()

    async def _next_change(self) -> None:
        self._appending.changed.clear()
        await self._appending.changed.wait()

    def _is_used(self, kafka_topic: str) -> bool:
        return self._appending.is_used(kafka_topic) or any(
            info.kafka_topic == kafka_topic
            for client in self._state.clients.values()
            if not client.identity.restricted
            for info in client.streams.values()
        )

    async def _prepare(
        self, batch: list[Unlogged], recording: RecordEpoch, transactions: HubTransactions
    ) -> None:
        """Learn the partitions of the batch's Kafka topics, and the ends of the new ones."""
        infos = {each.info.kafka_topic: each.info for each in batch}
        is_outdated = self._loop.time() > self._counted_at + PARTITIONS_S
        new = set()
        for name, info in infos.items():
            if name not in recording.partitions:
                new.add(name)
            if name in new or (is_outdated and info.durability.partitions):
                recording.partitions[name] = await transactions.partitions(name, info.durability)
                self._counted_at = self._loop.time()
        if not new:
            return
        known = {each.topic for each in recording.past}
        if unknown := {name for name in new if infos[name].topic not in known}:
            replayed = [] if known else self._replayed_patterns()

            def is_wanted(name: str) -> bool:
                topic = topic_name(name) or ""
                return name in unknown or (
                    bool(topic) and any(it.matches(topic) for it in replayed)
                )

            group = self._appending.log_id.encode()
            await find_last_samples(self._brokers, is_wanted, recording.precede, group=group)

    def _replayed_patterns(self) -> list[Pattern]:
        greetings = [each.greeting for each in self._state.clients.values() if each.greeting]
        readers = [reader for each in greetings for reader in each.opened]
        return list(map(Pattern, {it.pattern for it in readers if it.durability == PERSISTENT}))

    # ------------------------------------------------------------------ failures

    async def _handle(self, error: Any) -> None:
        batch = self._batch
        name = error.name()
        if name == "INVALID_TIMESTAMP" and self._is_timed:
            _LOG.warning("the brokers refuse the samples' times, so later records have none")
            self._is_timed = False
        elif batch and name in _RECORD_REFUSALS:
            if not self._singly_through:
                self._singly_through = batch[-1].ticket
                return
            why = error.str()
            if name == _NO_TRANSACTIONS:
                why = 'voters need transactions; use a Kafka topic with mode="active-standby"'
            elif "RECORD" in name and "LARGE" not in name:
                why += " (a compacted topic requires key=)"
            elif is_denied(error):
                why += " (a voter appends for its group, so its login needs Write too)"
            await self._refuse(HubRefusal(batch[0].info.id, why, is_denied(error)))
        elif name != "_FENCED":
            self._brokers.report(error)

    async def _refuse(self, refusal: HubRefusal) -> None:
        """Wait for the hubs to drop a stream: a successor must not take its samples as logged."""
        self._deadline.reschedule(None)
        self._order(LogRefused(self._term, refusal))
        while any(refusal.stream in each.streams for each in self._state.clients.values()):
            await self._next_change()

    def _advice(self, error: Any) -> str:
        return (
            f"{error.str()}; the voters' logins need Read, Write and Create on Kafka topic "
            f"{self._name!r}, and Write on the transactional id of that name"
        )

    async def _fail_writers(self, why: str, *, is_denied: bool) -> str:
        """Fail the waiting writers if no other voter has been able to append either."""
        state = self._state
        if state.resignations + 1 >= len(state.loggers):
            for stream in dict.fromkeys(each.parts[-1].stream for each in state.waiting):
                self._order(
                    LogRefused(self._term, HubRefusal(stream, why, is_denied, is_certain=False))
                )
            await asyncio.sleep(DENIED_S)
        return why


def _is_forbidden(error: Any) -> bool:
    """Return whether the login lacks a permission. A fenced producer's error is also fatal."""
    return bool(error.name().endswith(("AUTHORIZATION_FAILED", "_AUTHENTICATION")))
