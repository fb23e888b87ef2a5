"""A process of the service, with one or more participants. SIGINT closes them."""

import asyncio
import contextlib
import hashlib
import logging
import runpy
import signal
import sys
from functools import partial
from pathlib import Path

import msgspec
import uvloop

from orderwire import (
    ForeignRecordError,
    MembershipLostError,
    Participant,
    Replica,
    SelectiveTotal,
    Trace,
)
from service_harness.workload import UnconfirmedError, Workload, answer, plan_of_process

EXAMPLE = runpy.run_path(Path(__file__).parents[3] / "examples/kv_store/store.py")
Command = EXAMPLE["Command"]
GROUP = "store"
SNAPSHOT_S = 1
STALLED_S = 5
OPERATIONS_PER_VISIT = 3
STOPPED = 3
"""The exit status after the group was founded again without this member."""


class Store(EXAMPLE["Store"]):
    """The example's store, whose state also depends on every command and on their order."""

    commands: int = 0
    digest: str = ""

    def apply(self, command):
        self.commands += 1
        link = f"{self.digest} {command.key} {command.value} {command.expected}"
        self.digest = hashlib.blake2b(link.encode(), digest_size=8).hexdigest()
        return super().apply(command)


class Member:
    def __init__(self, plan):
        self._plan = plan
        self._workload = Workload(plan)
        order = SelectiveTotal(voters=tuple(plan.voters), group=GROUP)
        self._topic = msgspec.structs.replace(EXAMPLE["COMMANDS"], order=order)
        self._replicas = []
        self._joined = self._skipped = 0
        self._joining = asyncio.Lock()
        """Many participants that join at once would block their shared event loop."""

    def states(self):
        return [msgspec.to_builtins(each.state) for each in self._replicas]

    def joined(self):
        """The number of times that a participant has had its first operation confirmed."""
        return self._joined

    def skipped(self):
        return self._skipped

    def _participant(self, name):
        plan = self._plan
        options = {"state": Path(plan.folder, "votes")} if plan.has_directory else {}
        return Participant(
            name,
            insecure=True,
            http=plan.http if name == plan.names[0] else None,
            trace=plan.trace and Trace(run="service", path=plan.trace),
            **plan.joining,
            **options,
        )

    def _skip(self, error):
        self._skipped += 1
        return isinstance(error, ForeignRecordError)

    async def _work(self, execute):
        await self._workload.operate(execute)
        self._joined += 1
        await self._workload.run(execute)

    async def replica(self, name):
        file = Path(self._plan.folder, f"{name}.snapshot")
        options = {"snapshot": file, "snapshot_s": SNAPSHOT_S, "skip": self._skip}
        async with (
            self._participant(name) as participant,
            Replica(participant, self._topic, Store(), **options) as replica,
        ):
            self._replicas.append(replica)
            work = self._work(lambda *fields: replica.submit(Command(*fields)))
            await together(work, replica.wait_stopped(), log_stalls(name, replica))

    async def writer(self, name):
        async with contextlib.AsyncExitStack() as stack:
            async with self._joining:
                participant = await stack.enter_async_context(self._participant(name))
            await self._work(PlainWriter(participant, self._topic).write)

    async def visitor(self, name):
        while True:
            async with self._participant(name) as participant:
                writer = PlainWriter(participant, self._topic)
                for _ in range(OPERATIONS_PER_VISIT):
                    await self._workload.operate(writer.write)
                self._joined += 1
            await asyncio.sleep(self._plan.think_s)

    async def run(self):
        requests = self.states, self.joined, self.skipped
        await together(
            answer(*requests, self._workload.load, self._workload.unfinished),
            *map(getattr(self, self._plan.role), self._plan.names),
        )


async def together(*coroutines):
    """Like `gather`, but a cancellation or a failure lets the participants close properly."""
    async with asyncio.TaskGroup() as group:
        for each in coroutines:
            group.create_task(each)


async def log_stalls(name, replica):
    """Explain in the log why a command takes long."""
    before = {}
    while True:
        await asyncio.sleep(STALLED_S)
        unfinished = replica._session._unfinished
        for number in list(before.keys() & unfinished.keys())[:1]:
            details = unfinished[number], replica.state.commands, replica._reader.obstacles
            logging.warning("%s waits for %s after %d commands: %s", name, *details)
        before = dict(unfinished)


class PlainWriter:
    """Writes without a replica, so it neither retries nor learns a result."""

    def __init__(self, participant, topic):
        self._new_writer = partial(participant.writer, topic)
        self._writer = self._new_writer()

    async def write(self, *fields):
        writer = self._writer
        try:
            await writer.drain()
            writer.write(Command(*fields))
            await writer.flush()
        except MembershipLostError:
            if writer is self._writer:
                writer.close()
                self._writer = self._new_writer()
            await asyncio.sleep(0.05)
            raise UnconfirmedError from None


def main():
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    status = 0
    try:
        with contextlib.suppress(KeyboardInterrupt):
            uvloop.run(Member(plan_of_process()).run())
    except* MembershipLostError:
        logging.exception("stopping")
        status = STOPPED
    sys.exit(status)


if __name__ == "__main__":
    main()
