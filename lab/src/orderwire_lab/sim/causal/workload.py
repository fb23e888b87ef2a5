"""The simulated applications, which generate the workload."""

from collections.abc import Callable
from math import lcm
from random import Random

from orderwire.base import Destinations, ProcessId, destinations, stream
from orderwire.messaging.causal.core.pdu import Multicast
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire_lab.sim.causal.scenario import ScriptedSend, Workload
from orderwire_lab.sim.engine.world import COMMAND, EARLY_COMMAND, World


class Applications:
    """Generates multicasts from per-process random streams, independently of the algorithm."""

    def __init__(
        self,
        world: World,
        workload: Workload,
        settings: OrderingSettings,
        seed: int,
        submit: Callable[[ProcessId, Multicast], bool],
        *,
        grid_ns: int,
        until_ns: int | None,
    ) -> None:
        """`submit` returns whether the process could send. A failed send is not retried."""
        members = settings.members
        self._world = world
        self._workload = workload
        self._submit = submit
        self._grid_ns = grid_ns
        self._until_ns = until_ns
        self._left = workload.messages
        self._answers_left = workload.answers_max
        self._rngs = [stream(seed, f"workload/{me}") for me in range(members)]
        self._reply_rngs = [stream(seed, f"answers/{me}") for me in range(members)]
        self._lifetime_rngs = [stream(seed, f"lifetimes/{me}") for me in range(members)]
        self._granule_ns = lcm(settings.tick_ns, grid_ns)
        self._granules = (settings.lifetime_ns or 0) // self._granule_ns
        """Granules in the group's lifetime. Per-message lifetimes are whole granules."""
        self._own_lifetime_ratio = workload.own_lifetime_ratio
        self._others = [[p for p in range(members) if p != me] for me in range(members)]
        self._everyone = destinations(range(members))
        self._serial = 0
        self.open = members
        """The number of processes that are still sending, plus the pending scripted sends."""
        for me in range(members):
            self._plan(ProcessId(me))
        for send in workload.script:
            self.open += 1
            priority = EARLY_COMMAND if send.before_arrivals else COMMAND
            world.at(send.at_ns, priority, self._send_scripted, send)

    def delivered(self, me: ProcessId) -> None:
        """Reply immediately, with probability `answer_ratio`."""
        ratio = self._workload.answer_ratio
        if ratio and self._answers_left and self._reply_rngs[me].random() < ratio:
            self._answers_left -= 1
            world = self._world
            world.at(world.now_ns, COMMAND, self._send_reply, me)

    def live_alike(self) -> None:
        """Stop assigning per-message lifetimes."""
        self._own_lifetime_ratio = 0.0

    def payload(self) -> bytes:
        """Return the next payload: a serial number, padded."""
        self._serial += 1
        return b"%d." % self._serial + b"." * (self._workload.payload_bytes - 8)

    def _plan(self, me: ProcessId) -> None:
        """Schedule the process's next multicast, or mark the process as finished."""
        chance = self._rngs[me]
        world = self._world
        gap_ns = 0
        if not world.now_ns or chance.random() >= self._workload.burst_ratio:
            gap_ns = int(chance.expovariate(1.0) * self._workload.gap_mean_ns)
            gap_ns -= gap_ns % self._grid_ns
        at_ns = world.now_ns + gap_ns
        if self._left > 0 and (self._until_ns is None or at_ns < self._until_ns):
            self._left -= 1
            world.at(at_ns, COMMAND, self._send, me)
        else:
            self.open -= 1

    def _send(self, me: ProcessId, _: None) -> None:
        to = self._draw(me, self._rngs[me])
        self._submit(me, Multicast(self.payload(), to, self._own_lifetime_ns(me)))
        self._plan(me)

    def _send_reply(self, me: ProcessId, _: None) -> None:
        to = self._draw(me, self._reply_rngs[me])
        self._submit(me, Multicast(self.payload(), to, self._own_lifetime_ns(me)))

    def _send_scripted(self, send: ScriptedSend, _: None) -> None:
        to = destinations(send.destinations)
        self._submit(ProcessId(send.source), Multicast(send.payload, to, send.lifetime_ns))
        self.open -= 1

    def _own_lifetime_ns(self, me: ProcessId) -> int | None:
        """Return a random lifetime below the ordering domain's, or None."""
        ratio = self._own_lifetime_ratio
        if not ratio or self._lifetime_rngs[me].random() >= ratio:
            return None
        return self._granule_ns * self._lifetime_rngs[me].randint(1, max(1, self._granules - 1))

    def _draw(self, me: ProcessId, chance: Random) -> Destinations:
        """Return a random destination set."""
        workload = self._workload
        others = self._others[me]
        if not others:
            return self._everyone
        if workload.fan_out:
            mask: int = destinations(chance.sample(others, workload.fan_out))
        else:
            mask = self._everyone & ~(1 << me)
        if workload.to_self_ratio and chance.random() < workload.to_self_ratio:
            mask |= 1 << me
        return Destinations(mask)
