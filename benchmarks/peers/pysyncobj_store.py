"""A voter of the reference service on PySyncObj, with its journal, under the same workload."""

import asyncio
import sys
from pathlib import Path

import uvloop
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from service_harness.member import Command, Store
from service_harness.workload import UnconfirmedError, Workload, answer, plan_of_process

PORT = 7000
SETTINGS = {
    "default": {},
    # Its timers of 50 and 100 ms would otherwise be most of a command's time.
    "tuned": {"autoTickPeriod": 0.001, "appendEntriesPeriod": 0.001},
    "unbatched": {"autoTickPeriod": 0.001, "appendEntriesUseBatch": False},
}


class Replicated(SyncObj):
    def __init__(self, plan, settings):
        hosts = {name: f"{host}:{PORT}" for name, host in plan.voters.items()}
        files = {name: str(Path(plan.folder, name)) for name in ("journalFile", "fullDumpFile")}
        me = hosts.pop(plan.names[0])
        super().__init__(me, list(hosts.values()), SyncObjConf(**files, **settings))
        self.store = Store()

    @replicated
    def apply(self, key, value, expected):
        return self.store.apply(Command(key, value, expected))


async def main(plan, settings):
    loop = asyncio.get_running_loop()
    store, workload = Replicated(plan, settings), Workload(plan)

    async def submit(*fields):
        finished = loop.create_future()

        def finish(*outcome):
            loop.call_soon_threadsafe(finished.set_result, outcome)

        store.apply(*fields, callback=finish)
        found, failure = await finished
        if failure != FAIL_REASON.SUCCESS:
            raise UnconfirmedError
        return found

    await asyncio.gather(answer(workload.load, workload.unfinished), workload.run(submit))


if __name__ == "__main__":
    uvloop.run(main(plan_of_process(), SETTINGS[sys.argv[1]]))
