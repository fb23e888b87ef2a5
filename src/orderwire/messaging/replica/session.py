"""Writes a replica's own commands, and repeats them until they are applied and logged."""

import asyncio
import contextlib
import itertools
import secrets
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass, field
from typing import Any

from orderwire.base import BufferFullError, MembershipLostError, OrderwireError, PersistenceError
from orderwire.messaging.participant import Participant
from orderwire.messaging.replica.repeats import CommandId, Repeats
from orderwire.messaging.topics import Topic
from orderwire.messaging.writer import RETRY_PAUSE_S, Writer

CHECK_S = 0.02
"""Interval at which the writer of unfinished commands is checked, and replaced after a failure."""


@dataclass(slots=True)
class Submission:
    """A command for whose result a task waits.

    It is *unsent* until the current writer takes it. It is then applied and logged in either order,
    and *finished* after both, or by an error. A lost membership makes it unsent again, unless the
    log is known to have it. So does `renumber`, which gives it a new id.
    """

    command: Any
    id: CommandId
    is_sent: bool = False
    """Whether any writer has taken it, so that it may be applied."""
    is_logged: bool = False
    is_applied: bool = False
    result: Any = None
    error: BaseException | None = None
    finished: asyncio.Future[None] = field(default_factory=asyncio.Future)


class ReplicaSession:
    """The unfinished commands of one replica."""

    def __init__(
        self,
        participant: Participant,
        topic: Topic,
        repeats: Repeats,
        find_logged: Callable[[], Awaitable[Container[CommandId]]] | None,
    ) -> None:
        """Pass `find_logged` if the group delivers a command only after the log has it.

        After a lost membership, it returns the unfinished commands that need no retry.
        """
        self._participant = participant
        self._topic = topic
        self._repeats = repeats
        self._find_logged = find_logged
        self._logs_first = find_logged is not None
        self._name = secrets.token_hex(8)
        """The `CommandId.session` of its commands."""
        self._numbers = itertools.count(1)
        self._unfinished: dict[int, Submission] = {}
        self._unsent: OrderedDict[int, Submission] = OrderedDict()
        """Those that the current writer has not taken. Both are ordered by number."""
        self._writer: Writer | None = None
        """None before the first command, and while a failed writer is being replaced."""
        self._added = asyncio.Event()

    def add(self, command: Any) -> Submission:
        """Write a command as soon as possible."""
        submission = Submission(command, self._next_id())
        self._enqueue(submission)
        return submission

    def withdraw(self, submission: Submission) -> None:
        """Stop writing a command."""
        self._unfinished.pop(submission.id.number, None)
        self._unsent.pop(submission.id.number, None)

    def awaiting(self, command: CommandId | None) -> Submission | None:
        """Return the submission that waits for this command to be applied, if there is one."""
        if command is None or command.session != self._name:
            return None
        submission = self._unfinished.get(command.number)
        return None if submission is None or submission.is_applied else submission

    def applied(self, submission: Submission) -> None:
        """Finish a submission that has its result, once the log has it too."""
        submission.is_applied = True
        if self._logs_first or submission.is_logged:
            self._finish(submission)

    def renumber(self, submission: Submission) -> None:
        """Write a command under a new id, because no replica will apply it under its old one."""
        self.withdraw(submission)
        submission.id = self._next_id()
        submission.is_logged = False
        self._enqueue(submission)

    def fail(self, submission: Submission, error: BaseException) -> None:
        """Finish a submission without a result."""
        submission.error = error
        self._finish(submission)

    def fail_all(self, error: BaseException) -> None:
        """Finish all submissions without a result."""
        for submission in list(self._unfinished.values()):
            self.fail(submission, error)

    async def run(self) -> None:
        """Provide a writer from the first command on, and a new one after each failure."""
        while True:
            await self._wait_for_commands()
            try:
                with contextlib.closing(self._participant.writer(self._topic)) as writer:
                    await self._use(writer)
                logged = () if self._find_logged is None else await self._find_logged()
                self._unsent = OrderedDict(
                    (key, each) for key, each in self._unfinished.items() if each.id not in logged
                )
            except OrderwireError as error:
                self.fail_all(error)
            await asyncio.sleep(CHECK_S)

    async def _use(self, writer: Writer) -> None:
        """Return when the writer has lost its membership, with its commands in doubt."""
        self._writer = writer
        try:
            while True:
                await self._wait_for_commands()
                try:
                    self._write(writer)
                except BufferFullError:
                    await asyncio.sleep(RETRY_PAUSE_S)
                    await writer.drain()
                else:
                    await self._flush(writer)
        except MembershipLostError:
            pass
        finally:
            self._writer = None

    async def _flush(self, writer: Writer) -> None:
        """Wait for the log, which also reveals a failure of the writer."""
        unlogged = [each for each in self._unfinished.values() if not each.is_logged]
        ids = [each.id for each in unlogged]
        await writer.flush()
        for submission, flushed in zip(unlogged, ids, strict=True):
            submission.is_logged = submission.id == flushed
            if submission.is_logged and submission.is_applied:
                self._finish(submission)
        if self._logs_first and not self._unsent:
            await asyncio.sleep(CHECK_S)
        elif all(each.is_logged for each in self._unfinished.values()):
            await self._wait_for_addition()

    async def _wait_for_commands(self) -> None:
        while not self._unfinished:
            await self._wait_for_addition()

    async def _wait_for_addition(self) -> None:
        self._added.clear()
        await self._added.wait()

    def _next_id(self) -> CommandId:
        return CommandId(self._name, next(self._numbers), self._repeats.position)

    def _enqueue(self, submission: Submission) -> None:
        number = submission.id.number
        self._unfinished[number] = self._unsent[number] = submission
        self._added.set()
        if self._writer is not None and len(self._unsent) == 1:
            with contextlib.suppress(OrderwireError):  # `_use` tries again, and handles it
                self._write(self._writer)

    def _write(self, writer: Writer) -> None:
        while self._unsent:
            submission = next(iter(self._unsent.values()))
            try:
                writer.write(submission.command, headers=submission.id.headers())
            except (BufferFullError, MembershipLostError, PersistenceError):
                raise
            except Exception as error:  # such as that of an encoder
                self.fail(submission, error)
            else:
                submission.is_sent = True
                del self._unsent[submission.id.number]

    def _finish(self, submission: Submission) -> None:
        self.withdraw(submission)
        if not submission.finished.done():
            submission.finished.set_result(None)
