"""Participants on virtual time that must observe the same with and without header prediction."""

import asyncio
import copy
from functools import lru_cache, partial
from random import Random
from unittest.mock import patch

import simulated_network
from loopback import free_members
from virtual_loop import VirtualLoop

import orderwire as ow
from order_harness.prediction import state_of
from orderwire.messaging.transport.binding import EndpointSettings
from orderwire.net.clock import GroupClock
from orderwire.records.samples import FIXED, TAG
from orderwire.trace.sinks import MemorySink

ORDERS = {
    "causal": ow.DeltaCausal(lifetime_ms=60),
    "fifo": ow.Fifo(),
    "unordered": ow.Unordered(lifetime_ms=60),
}
FOUNDERS, JOINER = "abd", "c"
"""The joiner connects to some members, and others connect to it."""
DELAYS_MS = {"a": 0.1, "b": 0.3, "c": 0.2, "d": 1.5}


class Member:
    """One incarnation of a participant, which writes every topic and reads at least one."""

    def __init__(self, participant, topics, read):
        self.participant = participant
        self.writers = [participant.writer(topic) for topic in topics]
        self.readers = [participant.reader(read)]
        (self.domain,) = participant._domains

    def observe(self):
        """Return the queued samples, all counters, and the causes of the next message."""
        seen = []
        for reader in self.readers:
            seen += [*iter(reader.read_nowait, None), copy.copy(reader.counters)]
        if self.domain.causal:
            seen += [copy.deepcopy(state_of(self.domain._host._core)), self.domain.past.causes(0)]
        return [*seen, self.participant.counters]


class Schedule:
    """Random writes, readers and faults, during which a member joins and two members restart."""

    def __init__(self, order, seed, create, network):
        self.order, self.random, self.create, self.network = order, Random(seed), create, network
        self.topics = [ow.Topic(f"t/{index}", order) for index in range(3)]
        self.members, self.incarnations, self.seen = {}, [], []
        self.events = {name: [] for name in DELAYS_MS}
        """Drop reports and membership changes. Simultaneous ones of two members have no order."""
        self.writing = "a", 0

    async def run(self, steps):
        """Return all that the applications observe, and each incarnation's predicted PDUs."""
        random, loop = self.random, asyncio.get_running_loop()
        changes = {
            steps // 5: partial(self.join, JOINER),
            2 * steps // 5: partial(self.restart, crash=False),
            3 * steps // 5: partial(self.restart, crash=True),
        }
        try:
            for name in FOUNDERS:
                await self.join(name)
            await asyncio.sleep(1 - loop.time())
            for step in range(steps):
                if step in changes:
                    await changes[step]()
                self.act(step, is_lossy=step > steps // 2)
                loop.advance(0.07 if random.random() < 0.02 else 0.000_1)  # all are stalled
                await asyncio.sleep(random.choice([0.000_2, 0.002]))
            await self.finish()
        finally:
            for member in self.members.values():
                await member.participant.close()
        self.seen += self.events.values()
        return self.seen, [member.domain.predicted for member in self.incarnations]

    async def join(self, name, restarted=False):
        def record(*event):
            self.events[name].append(event)

        participant = self.create(name, restarted=restarted, on_drop=record, on_member=record)
        await participant.__aenter__()
        read = self.topics[len(self.incarnations) % len(self.topics)]
        member = self.members[name] = Member(participant, self.topics, read)
        self.incarnations.append(member)
        if name == "a":
            member.readers.append(participant.reader("t/*", order=self.order, own=False))
        if name == JOINER:
            relay = partial(self.attempt, member.writers[2].write)
            participant.reader(self.topics[1], callback=lambda sample: relay(sample.data))

    async def restart(self, crash):
        name = self.random.choice(sorted(self.members))
        member = self.members.pop(name)
        if self.network:
            self.network.links[name].down = crash
        await member.participant.close()
        self.seen += member.observe()
        if self.network:
            self.network.links[name].down = False
        await self.join(name, restarted=True)

    def act(self, step, is_lossy):
        random = self.random
        chance, name = random.random(), random.choice(sorted(self.members))
        member = self.members[name]
        if chance < 0.3:
            self.writing = name, random.randrange(len(self.topics))
        writer = self.members[self.writing[0]].writers[self.writing[1]]
        if chance < 0.65:
            data = bytes([step % 256]) * random.choices([0, 30, 3_000, 70_000], [4, 40, 5, 1])[0]
            options = random.choice([{}, {}, {"key": "k", "headers": {"step": str(step)}}])
            for _ in range(random.choices([1, 4], [9, 1])[0]):
                self.attempt(writer.write, data, **options)
        elif chance < 0.68:  # as a persistent writer does
            meta = FIXED.pack(TAG, ord(self.writing[0]), step + 1, 0)
            write = writer._domain.coalescer.write
            self.attempt(write, writer._outlet, b"", None, None, meta, None)
        elif chance < 0.73:
            self.attempt(writer.write_many, [b"1", b"2", b"3"])
        elif chance < 0.78:
            overflow = random.choice(list(ow.Overflow)[: 2 if self.order.lifetime_ns else 3])
            topic = random.choice(self.topics)
            reader = member.participant.reader(topic, queue_samples_max=2, overflow=overflow)
            member.readers.append(reader)
        elif chance < 0.8:
            self.attempt(writer.write, b"in flight while a reader closes")
            random.choice(member.readers).close()
        elif chance < 0.83 and self.network:
            self.network.links[name].loss = random.choice([0, 0, 0.3, 1]) * is_lossy
        elif chance < 0.85 and self.network:
            self.network.repeat_oldest()
        else:
            self.observe()

    def attempt(self, write, *arguments, **options):
        try:
            self.seen.append(write(*arguments, **options))
        except (ow.BufferFullError, ow.ClosedError) as error:
            self.seen.append(str(error))

    def observe(self):
        for member in self.members.values():
            self.seen += member.observe()

    async def finish(self):
        for name, member in self.members.items():
            if self.network:
                self.network.links[name].loss = 0
            for reader in member.readers:
                reader.close()
        self.observe()
        for member in self.members.values():
            self.seen.append(await member.participant.flush())
        self.observe()


class Network:
    """Simulated links that record each datagram."""

    def __init__(self):
        self.links = {name: simulated_network.Link(delay_ms=ms) for name, ms in DELAYS_MS.items()}
        self.sent, self._send = [], simulated_network._Udp.sendto

    def send(self, udp, data, address):
        self.sent.append((udp.loop.now_ns, udp, data, address))
        self._send(udp, data, address)

    def repeat_oldest(self):
        """Send duplicates. After a restart, their numbers are those that a lane expects next."""
        for _, udp, data, address in self.sent[:150]:
            self._send(udp, data, address)

    def datagrams(self):
        """Return each datagram's time, destination and content, without the incarnations."""
        return [(time, address, data[:8], data[24:]) for time, _, data, address in self.sent]


def _on_network(scenario, **options):
    network = Network()
    with patch.object(simulated_network._Udp, "sendto", lambda *send: network.send(*send)):
        seen, predicted = simulated_network.simulate_hosts(
            lambda create: scenario(partial(create, **options), network), network.links
        )
    return seen + network.datagrams(), predicted


class _OrderedLoop(VirtualLoop):
    """Serves one socket at a time, and only when idle.

    A restarted member's handshake may then overtake its last acknowledgement, as after a crash.
    """

    def _process_events(self, events):
        timer_due = self._scheduled and self._scheduled[0].when() <= self.time()
        if events and not self._ready and not timer_due:
            super()._process_events([min(events, key=lambda event: event[0].fd)])


def _on_one_host(scenario, **options):
    with asyncio.Runner(loop_factory=_OrderedLoop) as runner:
        loop = runner.get_loop()
        clock = GroupClock(
            monotonic_ns=lambda: loop.now_ns, wall_ns=lambda: 17 * 10**17 + loop.now_ns
        )
        create = partial(ow.Participant, members=free_members(*DELAYS_MS), clock=clock, **options)
        return runner.run(scenario(create, None))


PATHS = {"network": _on_network, "local": _on_one_host}


def _run(path, order, seed, steps, traced, prediction):
    def scenario(create, network):
        return Schedule(ORDERS[order], seed, create, network).run(steps)

    sink, settings = MemorySink(), EndpointSettings(prediction=prediction)
    trace = ow.Trace(run="r", sink=sink) if traced else None
    seen, predicted = PATHS[path](scenario, settings=settings, trace=trace)
    events = [event for batch in sink.batches for event in batch.to_pylist()]
    assert (len(events) > steps) == traced
    return seen + events, predicted


_run_unpredicted = lru_cache(maxsize=4)(partial(_run, prediction=False))
"""The deliberate bugs are compared with the same runs."""


def compare_participants(path, order, seed, steps=300, traced=False):
    """Run a schedule twice; return the number of PDUs that each incarnation has predicted."""
    expected, unpredicted = _run_unpredicted(path, order, seed, steps, traced)
    seen, predicted = _run(path, order, seed, steps, traced, prediction=True)
    assert not any(unpredicted)
    for index, (ours, theirs) in enumerate(zip(seen, expected, strict=False)):
        assert ours == theirs, f"observation {index}: {ours!r:.900} instead of {theirs!r:.900}"
    assert len(seen) == len(expected)
    return predicted
