"""Moving partitions off bad disks keeps every invariant, whatever else fails meanwhile."""

import asyncio

import pytest
from cluster_simulator.scenario import Scenario, simulate
from sweeps import swept

from orderwire.broker.replica_manager.disk_health import DiskState
from orderwire.broker.replication.settings import Mode


class HungDisks(Scenario):
    """A broker reports a hung disk. Half of the time that also blocks its event loop."""

    def faults(self):
        return [self._hang(), self._inject()]

    async def _hang(self):
        while not self.workloads.stopping:
            await asyncio.sleep(self.rng.uniform(0.5, 3))
            machine = self.rng.choice(self.cluster.machines)
            server, process = machine.server, machine.process
            if server is None or process.frozen is not None:
                continue
            self.cluster.log_event(f"the disk of broker {machine.number} hangs")
            began = self.loop.time()
            server.host.publish_disk(DiskState.HUNG)
            if self.rng.random() < 0.5:
                await asyncio.sleep(0.02)
                process.frozen = process.frozen or []
            self._set_disk_state(server, process, DiskState.HUNG)
            await asyncio.sleep(self.rng.uniform(0.2, 4))
            self.cluster.log_event(f"the disk of broker {machine.number} recovers")
            self.loop.thaw(process)
            self._set_disk_state(server, process, DiskState.OK)
            self.loop.create_task(self._publish(server), context=process.context())
            self.disturbed.append((began - 1, self.loop.time() + 2))

    def _set_disk_state(self, server, process, state):
        server.disk.state = state
        self.loop.call_soon(server.host.disk_changed, state, context=process.context())

    async def _publish(self, server):
        while True:
            server.host.publish_disk(server.disk.state)
            await asyncio.sleep(0.25)


@pytest.mark.parametrize("mode", Mode, ids=lambda mode: mode.value)
@pytest.mark.parametrize("seed", [0, *swept(range(1, 100))])
def test_hung_disks_among_other_faults(mode, seed):
    # In a short run, every hang may block the loop until the session ends, which suspends nothing.
    for seconds in (12, 24):
        outcome = simulate(mode, seed, seconds=seconds, kind=HungDisks)
        assert outcome.problems == []
        if any("the disk is hung" in line for line in outcome.timeline):
            return
    pytest.fail("no replica was taken off a hung disk")
