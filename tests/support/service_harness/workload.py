"""What the clients of the key-value store do, whichever system replicates it."""

import asyncio
import itertools
import json
import random
import sys

import msgspec

from service_harness.history import Journal


class Plan(msgspec.Struct, kw_only=True):
    """The argument of a member's process."""

    process: str
    """Its name in the history, which no other process has."""
    names: list[str]
    """One for each of its participants."""
    role: str
    """A `replica` submits, a `writer` only writes, and a `visitor` also leaves and returns."""
    voters: dict[str, str]
    """The host of each voter."""
    joining: dict[str, str]
    """The participants' arguments that locate the servers."""
    folder: str
    """Its host's disk."""
    has_directory: bool
    http: str
    history: str
    trace: str | None
    keys: int
    workers: int
    """Concurrent operations per participant."""
    think_s: float
    """A worker's mean pause between its operations."""


class UnconfirmedError(Exception):
    """An operation may or may not take effect."""


class Workload:
    """Random reads, writes and compare-and-sets."""

    def __init__(self, plan):
        self._plan = plan
        self._journal = Journal(plan.history)
        self._numbers = itertools.count()
        self._seen = {}
        self._changed = asyncio.Event()
        self._unfinished = 0

    async def operate(self, execute):
        """`execute(key, value, expected)` returns the key's former value, if it learns it."""
        id = f"{self._plan.process}-{next(self._numbers)}"
        key = f"k{random.randrange(self._plan.keys)}"
        value, expected = id, None
        if self._plan.role == "replica":
            value, expected = random.choice([(None, None), (id, None), (id, self._seen.get(key))])
        self._journal.begin(self._plan.process, id, key, value, expected)
        self._unfinished += 1
        try:
            found = await execute(key, value, expected)
        except UnconfirmedError:
            return
        finally:
            self._unfinished -= 1
        self._journal.confirm(id, found)
        self._seen[key] = id if value and expected in (None, found) else found

    async def run(self, execute):
        """Keep as many workers busy as the plan has, also after it changes."""

        async def work(changed):
            while True:
                if self._plan.think_s:
                    await asyncio.sleep(random.uniform(0, 2 * self._plan.think_s))
                if changed.is_set():
                    return
                await self.operate(execute)

        while True:
            changed = self._changed
            await asyncio.gather(
                changed.wait(), *(work(changed) for _ in range(self._plan.workers))
            )

    def load(self, workers, think_s):
        self._plan.workers, self._plan.think_s = workers, think_s
        self._changed.set()
        self._changed = asyncio.Event()

    def unfinished(self):
        return self._unfinished


async def answer(*functions):
    """Call the function that each line of input names, and print its result."""
    named = {each.__name__: each for each in functions}
    lines = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(lines)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    async for line in lines:
        name, *arguments = json.loads(line)
        print(json.dumps(named[name](*arguments)), flush=True)


def plan_of_process():
    return msgspec.json.decode(sys.argv[-1], type=Plan)
