"""One copy of a state that all replicas change by the same commands, in the same order.

A replica has these states:

- *New*, until `async with` has loaded the snapshot and started `_tasks`.
- *Replaying* the log. Submitted commands wait.
- *Live*, once the replay has ended: it also writes its commands.
- *Stopped* for good, by `close` or by the failure of a task. Only `close` saves a last snapshot.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, Protocol, Self, TypeVar

from orderwire.base import (
    ClosedError,
    LocalProtocolError,
    MissingSamplesError,
    OrderwireError,
    ReaderStoppedError,
)
from orderwire.messaging.participant import Participant
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.replica.repeats import CommandId, CommandVerdict, Repeats, id_of
from orderwire.messaging.replica.session import CHECK_S, ReplicaSession
from orderwire.messaging.replica.snapshots import SnapshotFile, SnapshotProgress, encode_snapshot
from orderwire.messaging.samples import Sample
from orderwire.messaging.topics import Topic
from orderwire.records.durability import Persistent

if TYPE_CHECKING:
    from orderwire.messaging.total.hub.domain import VoterDomain

_LOG = logging.getLogger(__name__)

SNAPSHOT_S = 60.0


class StateMachine(Protocol):
    """What a replica needs of its state."""

    def apply(self, command: Any, /) -> Any:
        """Change the state, and return the command's result."""


State = TypeVar("State", bound=StateMachine)


class Replica(Generic[State]):
    """Applies the commands of a topic to a state, in the same order as every other replica.

    Use it as `async with Replica(participant, topic, state) as replica:`, on the participant's
    event loop. It replays the log, from its snapshot if it has one, and then follows the group. It
    also applies the commands of plain writers.

    Args:
        participant: An open participant.
        topic: The topic of the commands, with `SelectiveTotal` and `Persistent`.
        state: The state before the first command. Its method `apply(command)` changes it and
            returns the result, without using a clock, random numbers or I/O. If `apply` raises,
            every replica keeps the changes made until then and continues, and `submit` raises
            that exception. Only a `MemoryError` stops the replica.
        snapshot: A file from which to start if it exists, and to which the replica saves
            periodically and on closing. The state's class must be one that `Topic(type=...)`
            accepts.
        snapshot_s: Interval between those saves, in seconds.
        skip: Called with the `ReaderStoppedError` of a record that is foreign, missing or cannot be
            decoded. If it returns true, the replica continues without that record, and otherwise
            it stops. It must decide alike at all replicas.

    Attributes:
        state (Any): The current state, which may lag behind the group. Loading a snapshot replaces
            the object. Change it only through `submit`.

    Raises:
        LocalProtocolError: An argument is invalid.
        PersistenceError: On opening, the snapshot is corrupt, or does not fit the topic or state.
        OSError: The snapshot cannot be read on opening, or cannot be saved on closing.
    """

    def __init__(
        self,
        participant: Participant,
        topic: Topic,
        state: State,
        *,
        snapshot: Path | str | None = None,
        snapshot_s: float = SNAPSHOT_S,
        skip: Callable[[ReaderStoppedError], bool] | None = None,
    ) -> None:
        _check_arguments(participant, topic, state, snapshot_s, skip)
        self.state = state
        self._participant = participant
        self._topic = topic
        self._file = None if snapshot is None else SnapshotFile(snapshot, topic.name, type(state))
        self._snapshot_s = snapshot_s
        self._skip = skip
        self._start = SnapshotProgress(topic.name, None, Repeats())
        """The progress of the loaded snapshot, or of the initial state."""
        self._last: Sample | None = None
        """The last sample that was read, also if it was a repeat; None before the first."""
        self._saved: Sample | None = None
        """The value of `_last` at the last save."""
        self._tasks: list[asyncio.Task[None]] = []
        self._stopped = asyncio.Event()
        self._error: BaseException | None = None
        """Why it has stopped; None while it runs, and after a plain `close`."""
        self._name = f"the replica of {topic.name!r}"

    async def __aenter__(self) -> Self:
        if self._tasks:
            raise LocalProtocolError(f"{self._name} has been opened before; create a new one")
        if self._file is not None and (loaded := await asyncio.to_thread(self._file.read)):
            self._start, self.state = loaded
        self._reader = self._participant.reader(self._topic, start=self._start.token or "earliest")
        self._repeats = self._start.repeats
        domain: object = self._reader._domain
        from orderwire.messaging.total.hub.domain import VoterDomain  # loaded on first use

        find = partial(self._find_logged, domain) if isinstance(domain, VoterDomain) else None
        self._session = ReplicaSession(self._participant, self._topic, self._repeats, find)
        for work in self._follow, self._send, self._save_periodically:
            self._tasks.append(task := asyncio.create_task(work()))
            task.add_done_callback(self._task_ended)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop applying commands, and save the snapshot. Unfinished submits raise `ClosedError`."""
        if self._tasks and not self._stopped.is_set():
            self._stop(None)
            await asyncio.wait(self._tasks)
            await self._save_changes()

    async def submit(self, command: Any, timeout_s: float | None = None) -> Any:
        """Have every replica apply a command once, and return its result once the log has it.

        The result is linearizable. The call waits through replays, full buffers and failovers, and
        any number of tasks may make it at once. If it is cancelled, or raises one of the errors
        below, then all replicas apply the command once or none does, possibly later.

        Args:
            command: A value that the topic accepts.
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Returns:
            What this replica's `apply` returned. If that raised an exception, so does this call.

        Raises:
            TimeoutError: The timeout expired.
            PersistenceError: The log refused the command.
            LocalProtocolError: As for `Writer.write`, or the replica is closed.
            OrderwireError: The replica has stopped; see `wait_stopped`.
        """
        self._require_running()
        submission = self._session.add(command)
        try:
            if timeout_s is None:
                await submission.finished
            else:
                await asyncio.wait_for(submission.finished, timeout_s)
        except TimeoutError:
            fate = "may still be applied" if submission.is_sent else "was not sent"
            problem = f"{self._name} has no result after {timeout_s} s, and the command {fate}"
            causes = self._reader.obstacles or ["check that the group and its log are running"]
            raise TimeoutError("; ".join([problem, *causes])) from None
        finally:
            self._session.withdraw(submission)
        if submission.error is not None:
            raise submission.error
        return submission.result

    async def wait_stopped(self) -> None:
        """Wait until the replica is closed, or raise the reason why it cannot continue.

        The state of a stopped replica no longer changes, so stop serving it.

        Raises:
            ReaderStoppedError: A record is foreign, missing or cannot be decoded. See `skip=`.
            MembershipLostError: The group was founded again without this participant.
            PersistenceError: The log cannot be read, or does not continue the snapshot.
            ClosedError: The participant was closed first.
        """
        await self._stopped.wait()
        if self._error is not None:
            raise self._error.with_traceback(None)

    def snapshot(self) -> bytes:
        """Return the content of a snapshot file with the current state, to start another replica.

        Raises:
            PayloadTypeError: The state does not fit the types of its fields.
            OrderwireError: The replica is closed or has stopped.
        """
        self._require_running()
        return self._encode()

    def _require_running(self) -> None:
        if self._error is not None:
            raise self._error.with_traceback(None)
        if self._stopped.is_set() or not self._tasks:
            raise ClosedError(f"{self._name} is not open; use it inside `async with`")
        self._participant._owner.check()

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self._stop(ClosedError(f"{self._name} was cancelled; create a new one"))
        elif (error := task.exception()) is not None:
            self._stop(error)

    def _stop(self, error: BaseException | None) -> None:
        if self._stopped.is_set():
            return
        if error is not None and not isinstance(error, ClosedError):
            _LOG.error("%s has stopped: %r", self._name, error)
        self._error = error
        self._stopped.set()
        self._session.fail_all(error or ClosedError(f"{self._name} was closed during the wait"))
        for task in self._tasks:
            task.cancel()
        self._reader.close()
        self._reader.abandon()

    async def _send(self) -> None:
        # A replica that cannot replay the log would never learn the results.
        await self._reader.wait_replayed()
        await self._session.run()

    async def _find_logged(self, domain: "VoterDomain") -> set[CommandId]:
        """Return the unfinished commands that the log has, so that tables get no second row."""
        logged = set()

        def note(sample: Sample) -> None:
            if (own := self._session.awaiting(id_of(sample.headers))) is not None:
                logged.add(own.id)

        def skip(error: Exception, _: Sample) -> None:
            if not reader.closed:
                reader.skip()  # the replica's own reader gets the same error

        while not domain.is_settled:
            await asyncio.sleep(CHECK_S)
        reader = self._participant.reader(
            self._topic, start=self._token or "earliest", callback=note, on_error=skip
        )
        try:
            await reader.wait_replayed()
            while reader.pending:
                await asyncio.sleep(CHECK_S)
        finally:
            reader.close()
        return logged

    async def _follow(self) -> None:
        while True:
            try:
                async for sample in self._reader:
                    self._apply(sample)
            except ReaderStoppedError as error:
                self._skip_or_raise(error)
            else:
                raise ClosedError(f"{self._name} has stopped, because its participant is closed")

    def _skip_or_raise(self, error: ReaderStoppedError) -> None:
        if self._skip is None or self._reader.closed or not self._skip(error):
            error.add_note("A Replica continues without the record only if its skip= returns true.")
            raise error
        _LOG.warning("%s skips a record: %s", self._name, error)
        if isinstance(error, MissingSamplesError):
            self._session.fail_all(error)
        elif error.sample and (own := self._session.awaiting(id_of(error.sample.headers))):
            self._session.fail(own, error)
        self._reader.skip()

    def _apply(self, sample: Sample) -> None:
        self._last = sample
        command = id_of(sample.headers)
        verdict = CommandVerdict.NEW if command is None else self._repeats.admit(command)
        own = self._session.awaiting(command)
        if verdict is not CommandVerdict.NEW:
            if own is not None:
                self._session.renumber(own)
            return
        result = failure = None
        try:
            result = self.state.apply(sample.data)
        except MemoryError:  # other replicas may have succeeded
            raise
        except Exception as error:
            failure = error
            if command is None:
                _LOG.warning("%s: a command of %r raised %r", self._name, sample.source, error)
        if own is not None:
            own.result, own.error = result, failure
            self._session.applied(own)

    @property
    def _token(self) -> str | None:
        return self._start.token if self._last is None else self._last.token

    def _encode(self) -> bytes:
        return encode_snapshot(
            SnapshotProgress(self._topic.name, self._token, self._repeats), self.state
        )

    async def _save_changes(self) -> None:
        if self._file is not None and (last := self._last) is not self._saved:
            await asyncio.to_thread(self._file.write, self._encode())
            self._saved = last

    async def _save_periodically(self) -> None:
        while self._file is not None:
            await asyncio.sleep(self._snapshot_s)
            try:
                await self._save_changes()
            except (OSError, OrderwireError) as error:
                _LOG.error("%s cannot save %s: %s", self._name, self._file.path, error)


def _check_arguments(
    participant: object, topic: object, state: object, snapshot_s: object, skip: object
) -> None:
    if not isinstance(participant, Participant):
        raise LocalProtocolError(
            f"a Replica needs an orderwire.Participant, which uses asyncio; got {participant!r}"
        )
    if not (
        isinstance(topic, Topic)
        and isinstance(topic.order, SelectiveTotal)
        and isinstance(topic.durability, Persistent)
    ):
        raise LocalProtocolError(
            "a Replica needs a Topic(name, SelectiveTotal(...), durability=Persistent()); got "
            f"{topic!r:.300}"
        )
    apply = getattr(state, "apply", None)
    if isinstance(state, type) or not callable(apply) or inspect.iscoroutinefunction(apply):
        raise LocalProtocolError(
            f"state={state!r:.100} must be an object with a method apply(command) that is not async"
        )
    if not (isinstance(snapshot_s, int | float) and snapshot_s > 0):
        raise LocalProtocolError(f"snapshot_s={snapshot_s!r} must be a positive number of seconds")
    if skip is not None and (not callable(skip) or inspect.iscoroutinefunction(skip)):
        raise LocalProtocolError(f"skip={skip!r} must be a function of the error that is not async")
