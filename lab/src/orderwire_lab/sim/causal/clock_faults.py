"""Unsynchronised clocks in the simulator: each process runs the production clock estimator."""

from collections.abc import Sequence
from random import Random
from typing import Any

from orderwire.base import Instant, ProcessId, Woken, probe
from orderwire.messaging.causal.core.clock_sync import POLL_NS, ClockReading, ClockSync, Outgoing
from orderwire.messaging.causal.core.pdu import ClockStepped
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire_lab.sim.causal.scenario import ClockFault, ClockFaults
from orderwire_lab.sim.engine.host import NEVER, SimHost
from orderwire_lab.sim.engine.world import ARRIVAL, FAULT, TIMER

PPM = 1_000_000


class FaultyClock:
    """A process's group time, on a local clock with an offset and drift."""

    def __init__(self, fault: ClockFault) -> None:
        self.fault = fault
        self.sync = ClockSync()
        self.adjustment_ns = 0
        self.origin_ns = self.wall_origin_ns = fault.offset_ns
        self._rate = PPM + fault.drift_ppm

    def local_and_wall(self, true_ns: int) -> tuple[int, int]:
        """Return the readings of the local clock and the wall clock."""
        elapsed_ns = true_ns * self._rate // PPM
        return self.origin_ns + elapsed_ns, self.wall_origin_ns + elapsed_ns

    def read(self, true_ns: int) -> Instant:
        """Return the group time."""
        return Instant(self.local_and_wall(true_ns)[0] + self.adjustment_ns)

    def when(self, local_ns: int) -> int:
        """Return the first true time at which the group time reaches `local_ns`."""
        return -((self.origin_ns + self.adjustment_ns - local_ns) * PPM // self._rate)


class SyncedHost(SimHost):
    """A process that exchanges clock readings with the others over reliable, ordered streams."""

    _clock: FaultyClock

    def connect(
        self,
        hosts: Sequence["SyncedHost"],
        faults: ClockFaults,
        settings: OrderingSettings,
        chance: Random,
    ) -> None:
        """Learn the other processes and schedule this one's faults, before any starts."""
        self._hosts, self._faults, self._settings, self._rng = hosts, faults, settings, chance
        self._stream_free_ns = [0] * len(hosts)
        self._resume_ns = 0
        fault = self._clock.fault
        if fault.step_ns or fault.suspend_ns:
            self._world.at(fault.at_ns, FAULT, self._disturb, fault)
        for at_ns in range(POLL_NS, faults.until_ns, POLL_NS):
            self._world.at(at_ns, TIMER, self._poll)

    @property
    def suspended(self) -> bool:
        """Whether the process and its local clock are stopped."""
        return self._world.now_ns < self._resume_ns

    @property
    def may_write(self) -> bool:
        """Whether it is awake, has completed a round trip and has waited after a restart."""
        return not self.suspended and self._matched and self._read()[0] >= self._quiet_until

    def start(self) -> None:
        """Start from the wall clock, with no estimates."""
        clock = self._clock
        clock.sync, clock.origin_ns = ClockSync(), clock.wall_origin_ns
        self._matched = False
        quiet_ns = (self._settings.lifetime_ns or 0) + self._faults.skew_ns
        self._quiet_until = self._read()[0] + (quiet_ns if self.incarnation >= 0 else 0)
        # The core boots at time 0, since `may_write` times the restart wait on the local clock.
        clock.adjustment_ns = -self._read()[0]
        super().start()
        clock.adjustment_ns = 0
        for other in self._hosts:
            if other.running and other is not self:
                self._open_stream(other.me)
                other._open_stream(self.me)

    def _open_stream(self, peer: ProcessId, _: None = None) -> None:
        if self.suspended:
            self._world.at(self._resume_ns, ARRIVAL, self._open_stream, peer)
        else:
            self._adjust(self._clock.sync.connected(peer, *self._read()))

    def submit(self, command: Any, now: Instant | None = None) -> None:
        """Feed a command, which anchors the group time."""
        if self.suspended:
            self._world.at(self._resume_ns, ARRIVAL, self.submit, command)
        else:
            self._clock.sync.anchored = True
            super().submit(command, now)

    def arrive(self, source: ProcessId, data: bytes, now: Instant | None = None) -> None:
        """Advance the group time past the message's timestamp, then feed the message."""
        if self.suspended:
            self._world.at(self._resume_ns, ARRIVAL, self.arrive, source, data)
        elif self.running:
            past_ns = (self._decode(data).stamp + 1) * self._settings.tick_ns
            self._adjust(self._clock.sync.observe(past_ns, *self._read()))
            super().arrive(source, data)

    def _read(self) -> tuple[int, int]:
        return self._clock.local_and_wall(self._world.now_ns)

    def _disturb(self, fault: ClockFault, _: None) -> None:
        probe("sim: process suspended" if fault.suspend_ns else "sim: wall clock stepped")
        clock = self._clock
        clock.wall_origin_ns += fault.step_ns
        self._resume_ns = self._world.now_ns + fault.suspend_ns
        clock.origin_ns -= clock.local_and_wall(self._resume_ns)[0] - self._read()[0]

    def _poll(self, _first: None, _second: None) -> None:
        if self.running and not self.suspended:
            self._adjust(self._clock.sync.poll(*self._read()))

    def _reading(self, stream: tuple[ProcessId, int, int], reading: ClockReading) -> None:
        source, theirs, mine = stream
        if self.suspended:
            self._world.at(self._resume_ns, ARRIVAL, self._reading, stream, reading)
        elif self.running and (theirs, mine) == (self._hosts[source].incarnation, self.incarnation):
            self._matched |= reading.echo_ns is not None
            self._adjust(self._clock.sync.receive(source, reading, *self._read()))

    def _adjust(self, outgoing: Outgoing) -> None:
        world, clock = self._world, self._clock
        for peer, reading in outgoing:
            at_ns = world.now_ns + self._rng.randint(1, self._faults.delay_max_ns)
            at_ns = self._stream_free_ns[peer] = max(at_ns, self._stream_free_ns[peer])
            other = self._hosts[peer]
            stream = self.me, self.incarnation, other.incarnation
            world.at(at_ns, ARRIVAL, other._reading, stream, reading)
        by_ns = clock.sync.adjustment_ns - clock.adjustment_ns
        if not by_ns:
            return
        # The clock passes through each deadline on its way, so held messages are not overdue.
        local_ns = self._read()[0]
        target_ns = local_ns + clock.sync.adjustment_ns
        while self._settings.lifetime_ns and (due := self._next_deadline()) is not None:
            if due > target_ns:
                break
            clock.adjustment_ns = max(clock.adjustment_ns, due - local_ns)
            if self._record is not None:
                self._record(self.me, Woken(self.now()))
            self._apply(self._core.wake(self.now()))
        clock.adjustment_ns = clock.sync.adjustment_ns
        if self._settings.lifetime_ns is None and self._next_deadline() is not None:
            self.submit(ClockStepped(by_ns))
        self._armed = NEVER
        self._rearm()
