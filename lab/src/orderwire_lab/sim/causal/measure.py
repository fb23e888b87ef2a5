"""Measures a run without tracing it: sizes, hold-back times, delays and optionally CPU time.

A trace needs an event per destination and a vector clock per message, but the papers' figures need
only sums. Hosts run as in `run`, with the same random streams, so one seed gives every algorithm
the same messages, destinations and losses. [S000:sec.5.3]

After the last measured message, the n processes send n more. Otherwise the load would taper off and
shrink the ordering metadata of the last n messages.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from orderwire.base import Core, Instant, ProcessId, Via, ms, stream
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.pdu import (
    Delivered,
    DiscardReason,
    Lost,
    Multicast,
    OrderingIndication,
    PduCodec,
    Sent,
)
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire_lab.sim.causal.scenario import Workload
from orderwire_lab.sim.causal.workload import Applications
from orderwire_lab.sim.engine.clocks import ClockSettings, ProcessClock, clocks
from orderwire_lab.sim.engine.host import ChargedHost, Computation, SimHost
from orderwire_lab.sim.engine.network import NetworkSettings, SimNetwork
from orderwire_lab.sim.engine.world import World

STEP_NS = ms(100)


class MeasurePlan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One run to measure."""

    settings: OrderingSettings
    workload: Workload
    network: NetworkSettings = NetworkSettings()
    clocks: ClockSettings = ClockSettings()
    computation: Computation | None = None
    warm_up: int = 0
    """The number of messages, over all processes, sent before measurement starts."""
    printed: bool = True
    """Whether to also compute sizes in the papers' published layout, which is slower."""
    printed_uplink: bool = False
    """Whether the uplink carries the published layout instead of Orderwire's encoding."""


class Measures(msgspec.Struct, kw_only=True):
    """Totals for the messages sent after the warm-up."""

    messages: int = 0
    copies: int = 0
    control_bytes: int = 0
    """Encoded ordering metadata, including the header, summed over per-destination messages."""
    control_bytes_max: int = 0
    printed_bytes: int = 0
    """The same in the published layout of 4-byte integers, without the header."""
    printed_bytes_max: int = 0
    delivered: int = 0
    delivery_ns: int = 0
    """True time from multicast to delivery, summed over all deliveries."""
    waited_ns: int = 0
    """From arrival to delivery, by the receiver's clock."""
    held: int = 0
    """Deliveries that were held back."""
    late: int = 0
    discarded: int = 0
    """Messages received and dropped for a reason other than being late."""
    busy_ns: int = 0
    """Charged computation of all processes, warm-up included."""
    end_ns: int = 0
    send_cpu_ns: int = 0
    """Processor time of all multicasts together; 0 without a timer."""
    receive_cpu_ns: int = 0
    """Processor time of all arrivals and timers together; 0 without a timer."""


@dataclass(slots=True)
class _Frame:
    """A PDU on the simulated network, with its length on the wire."""

    pdu: Any
    printed: int
    length: int
    data: bytes
    """The encoded PDU of a timed run; empty otherwise."""

    def __len__(self) -> int:
        return self.length


class _Carrier:
    """Wraps PDUs in frames without encoding them, since their size is known anyway."""

    def __init__(self, plan: MeasurePlan, algorithm: Algorithm) -> None:
        self._plan = plan
        self._printed = algorithm.printed_bytes if plan.printed else None

    def encode(self, pdu: Any) -> Any:
        return self._frame(pdu, b"")

    def decode(self, data: Any) -> Any:
        return data.pdu

    def _frame(self, pdu: Any, data: bytes) -> _Frame:
        plan = self._plan
        printed = 0 if self._printed is None else self._printed(pdu, plan.settings)
        control = printed if plan.printed_uplink else len(pdu.control)
        length = control + plan.workload.payload_bytes
        return _Frame(pdu, printed, length, data)


class _Stopwatch:
    """Accumulates the time of wrapped calls while `on` is true."""

    def __init__(self, timer: Callable[[], int]) -> None:
        self._timer = timer
        self.on = False
        self.sums_ns = {"send": 0, "receive": 0}

    def timed(self, what: str, call: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `call` so that its time is added to `sums_ns[what]`."""

        def timed(*arguments: Any) -> Any:
            began = self._timer()
            result = call(*arguments)
            if self.on:
                self.sums_ns[what] += self._timer() - began
            return result

        return timed


class _TimedCore:
    """A core whose calls are timed."""

    def __init__(self, core: Core[Any, Any], watch: _Stopwatch) -> None:
        self.submit = watch.timed("send", core.submit)
        self.receive = watch.timed("receive", core.receive)
        self.wake = watch.timed("receive", core.wake)
        self.next_deadline = core.next_deadline


class _TimedCarrier(_Carrier):
    """A carrier that runs and times the real codec."""

    def __init__(
        self, plan: MeasurePlan, algorithm: Algorithm, codec: PduCodec[Any], watch: _Stopwatch
    ) -> None:
        super().__init__(plan, algorithm)
        self._encode = watch.timed("send", codec.encode)
        self._decode = watch.timed("receive", codec.decode)

    def encode(self, pdu: Any) -> Any:
        return self._frame(pdu, self._encode(pdu))

    def decode(self, data: Any) -> Any:
        return self._decode(data.data)


class _CountingNetwork(SimNetwork):
    """A network that counts each per-destination message as it is sent."""

    def __init__(self, group: "_Group", *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._group = group

    def sender(self, source: int) -> Callable[[int, bytes, Via], None]:
        """Return the send function of process `source`."""
        send = super().sender(source)
        group = self._group

        def counted(to: int, data: Any, via: Via) -> None:
            group.copy(source, data)
            send(to, data, via)

        return counted


class _Group:
    """Boots cores, counts what they send and deliver."""

    received: Callable[[ProcessId, ProcessId, Any], None] | None = None

    def __init__(
        self,
        world: World,
        algorithm: Algorithm,
        plan: MeasurePlan,
        clocks_: list[ProcessClock],
        watch: _Stopwatch | None,
    ) -> None:
        members = plan.settings.members
        self.sums = Measures()
        self._world = world
        self._algorithm = algorithm
        self._plan = plan
        self._clocks = clocks_
        self._watch = watch
        self._multicasts = 0
        self._numbers = [0] * members
        self._counted = [range(0)] * members
        """The numbers of each sender's measured messages."""
        self._last = plan.workload.messages or 1 << 62
        self._sent_ns: dict[tuple[int, int], int] = {}

    def boot(
        self, me: ProcessId, incarnation: int, now: Instant
    ) -> tuple[Core[Any, Any], PduCodec[Any]]:
        """Return a core, and a codec that makes frames."""
        assert incarnation == 0, "nothing crashes here"
        settings, algorithm, watch = self._plan.settings, self._algorithm, self._watch
        core = algorithm.create(me, settings)
        if watch is None:
            return core, _Carrier(self._plan, algorithm)
        codec = algorithm.codec(me, settings)
        return _TimedCore(core, watch), _TimedCarrier(self._plan, algorithm, codec, watch)

    def multicast(self, me: int) -> None:
        """Record that process `me` is about to send."""
        number = self._numbers[me]
        self._numbers[me] = number + 1
        self._multicasts += 1
        is_counted = self._plan.warm_up < self._multicasts <= self._last
        if is_counted:
            self.sums.messages += 1
            self._counted[me] = range((self._counted[me] or [number])[0], number + 1)
            self._sent_ns[me, number] = self._world.now_ns
        if self._watch is not None:
            self._watch.on = is_counted

    def copy(self, source: int, frame: _Frame) -> None:
        """Count one per-destination message."""
        pdu = frame.pdu
        if pdu.number not in self._counted[source]:
            return
        sums = self.sums
        sums.copies += 1
        control, printed = len(pdu.control), frame.printed
        sums.control_bytes += control
        sums.printed_bytes += printed
        if control > sums.control_bytes_max:
            sums.control_bytes_max = control
        if printed > sums.printed_bytes_max:
            sums.printed_bytes_max = printed

    def tell(self, me: ProcessId, indication: OrderingIndication) -> None:
        """Count an indication."""
        if isinstance(indication, Sent) or indication.source == me:
            return
        if indication.number not in self._counted[indication.source]:
            return
        sums = self.sums
        if isinstance(indication, Delivered):
            now_ns = self._world.now_ns
            sums.delivered += 1
            sums.delivery_ns += now_ns - self._sent_ns[indication.source, indication.number]
            waited_ns = self._clocks[me].read(now_ns) - indication.arrived
            sums.waited_ns += waited_ns
            sums.held += waited_ns > 0
        elif indication.reason is DiscardReason.LATE:
            sums.late += 1
        else:
            sums.discarded += 1

    def crashed(self, me: ProcessId) -> None:
        """Never called: nothing crashes here."""
        raise AssertionError("nothing crashes here")


def measure(
    plan: MeasurePlan, algorithm: Algorithm, seed: int, *, timer: Callable[[], int] | None = None
) -> Measures:
    """Run the plan with this seed and return its sums.

    `timer` returns CPU time in ns. If it is given, PDUs are really encoded and decoded, and the
    cores and codecs are timed. Raises ValueError for settings that the algorithm rejects.
    """
    members = plan.settings.members
    world = World()
    clocks_ = clocks(plan.clocks, members, stream(seed, "clocks"))
    watch = None if timer is None else _Stopwatch(timer)
    group = _Group(world, algorithm, plan, clocks_, watch)
    hosts: list[SimHost] = []

    def tell_lost(source: int, to: int, incarnation: int, copy: int) -> None:
        hosts[to].submit(Lost(ProcessId(source), copy, copy))

    network = _CountingNetwork(
        group, world, members, plan.network, stream(seed, "network"), tell_lost=tell_lost
    )
    make: Callable[..., SimHost] = SimHost
    if plan.computation is not None:
        make = partial(ChargedHost, computation=plan.computation)
    for me in range(members):
        host = make(
            ProcessId(me),
            world,
            network,
            clocks_[me],
            group,
            members=members,
            timer_granularity_ns=plan.clocks.timer_granularity_ns,
        )
        hosts.append(host)
        network.attach(host.arrive)
    for host in hosts:
        host.start()

    def submit(me: ProcessId, command: Multicast) -> bool:
        group.multicast(me)
        hosts[me].submit(command)
        return True

    # Payloads hold only a serial number. The carrier adds their nominal size to the frame.
    workload = replace(plan.workload, payload_bytes=0)
    if workload.messages:
        workload = replace(workload, messages=workload.messages + members)
    Applications(
        world, workload, plan.settings, seed, submit, grid_ns=plan.network.grid_ns, until_ns=None
    )
    while (next_ns := world.next_ns()) is not None:
        world.run(next_ns + STEP_NS)
    sums = group.sums
    sums.end_ns = world.now_ns
    sums.busy_ns = sum(host.busy_ns for host in hosts if isinstance(host, ChargedHost))
    if watch is not None:
        sums.send_cpu_ns, sums.receive_cpu_ns = watch.sums_ns["send"], watch.sums_ns["receive"]
    return sums
