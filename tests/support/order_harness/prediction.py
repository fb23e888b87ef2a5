"""Seeded schedules that must give equal results with and without header prediction."""

import asyncio
import contextlib
import copy
from functools import partial
from random import Random
from unittest.mock import patch

import simulated_network
from loopback import free_members
from virtual_loop import VirtualLoop

import orderwire as ow
from orderwire.aio.net.clock import GroupClock
from orderwire.aio.pubsub.binding import EndpointSettings
from orderwire.kernel import Indicate, RemoteProtocolError, Send, ms
from orderwire.ordering.catalog import algorithm
from orderwire.ordering.pdu import Delivered, Lost, Multicast, Sent
from orderwire.ordering.prediction.cores import predictor_for
from orderwire.ordering.settings import OrderingSettings
from orderwire.trace.sinks import MemorySink

ALGORITHMS = ("bounded-jang", "fifo", "unordered")
ORDERS = {
    "causal": ow.DeltaCausal(lifetime_ms=60),
    "fifo": ow.Fifo(),
    "unordered": ow.Unordered(lifetime_ms=60),
}
NAMES = "abc"


def state_of(core):
    """Return what determines a core's further output, while no message waits in it."""
    if hasattr(core, "_known"):
        known = vars(core._known) | {"_entries": list(core._known._entries.items())}
        waiting = sorted(core._held), list(map(len, core._blocked))
        return core._now, core._number, core._highest, core._delivered, known, waiting
    sources = [vars(each) for each in getattr(core, "_incoming", ())]
    return vars(core) | {"_clock": vars(core._clock), "_incoming": sources, "upcoming": None}


class Pair:
    """One member twice: a core, and a core behind its predictor. Every step asserts equality."""

    def __init__(self, name, me, settings):
        entry = algorithm(name)
        self.plain, self.fast = entry.create(me, settings), entry.create(me, settings)
        self.predictor, self.codec = (
            predictor_for(self.fast, me, settings),
            entry.codec(me, settings),
        )
        self.hits = self.misses = 0

    def both(self, method, *arguments):
        effects = getattr(self.plain, method)(*arguments)
        assert getattr(self.fast, method)(*arguments) == effects
        assert state_of(self.fast) == state_of(self.plain)
        return effects

    def send(self, destinations, now, predicts=True):
        """Return each copy's destination and bytes."""
        predictor, command = self.predictor, Multicast(b"x", destinations)
        to = predictor.addressees(destinations)
        predicts = predicts and to.peers
        effects = self.plain.submit(command, now) if predicts else self.both("submit", command, now)
        copies = [(e.to, self.codec.encode(e.pdu)) for e in effects if isinstance(e, Send)]
        if predicts:
            controls = predictor.send(to, now)
            assert [(p, c + b"x") for p, c in zip(to.peers, controls, strict=True)] == copies
            stamp, size = predictor.stamp * predictor.tick_ns, sum(map(len, controls))
            assert Indicate(Sent(predictor.number, stamp, destinations, size)) in effects
            assert state_of(self.fast) == state_of(self.plain)
        return copies

    def receive(self, source, data, now):
        predictor = self.predictor
        if not predictor.receive(source, data, now):
            self.misses += 1
            assert state_of(self.fast) == state_of(self.plain)
            self.both("receive", source, self.codec.decode(data), now)
            return
        self.hits += 1
        at, stamp = predictor.control_bytes, predictor.stamp * predictor.tick_ns
        found = Delivered(
            source, predictor.number, stamp, now, data[at:], predictor.destinations, at
        )
        effects = None
        with contextlib.suppress(RemoteProtocolError):
            effects = self.plain.receive(source, self.codec.decode(data), now)
        assert effects == [Indicate(found)]
        assert state_of(self.fast) == state_of(self.plain)


def compare_cores(name, seed, steps=300):
    """Lose, repeat, reorder and delay PDUs; return how many were predicted and how many not."""
    random = Random(seed)
    ids = random.sample(range(size := random.choice([4, 4, 200])), random.randint(2, 4))
    settings = OrderingSettings(members=size, lifetime_ns=ms(5), tick_ns=1_000)
    members = {me: Pair(name, me, settings) for me in ids}

    def some():
        return sum(1 << each for each in random.sample(ids, random.randint(1, len(ids))))

    usual, now, flying = {me: some() for me in ids}, 17 * 10**17, []
    for _ in range(steps):
        now += random.choices([0, 700, 40_000, ms(1), ms(5)], [10, 10, 70, 8, 1])[0]
        me, chance = random.choice(ids), random.random()
        if chance < 0.05:
            members[me].both("wake", now)
        elif chance < 0.25 or not flying:
            to = usual[me] if random.random() < 0.8 else some()
            copies = members[me].send(to, now - random.choice([0, 9_000]), random.random() < 0.9)
            flying += [(me, *each) for each in copies]
        else:
            source, to, data = flying.pop(random.randrange(len(flying)) if chance < 0.4 else 0)
            receiver = members[to]
            if chance < 0.97:
                receiver.receive(source, data, now)
                flying += [(source, to, data)] * (chance > 0.94)
            elif name == "bounded-jang" and chance < 0.99:
                notice = receiver.plain.loss_notice(receiver.codec.decode(data))
                receiver.receive(source, notice.control, now)
            elif name == "fifo":
                sequence = receiver.codec.decode(data).sequence
                receiver.both("submit", Lost(source, sequence, sequence), now)
    return sum(m.hits for m in members.values()), sum(m.misses for m in members.values())


def _outcome(write, data, **options):
    try:
        return write(data, **options)
    except ow.BufferFullError as error:  # the participant's own holding reader is full
        return str(error)


async def _schedule(order, seed, steps, links, *group):
    """Return all that the applications observe, and the number of predicted PDUs."""
    random, loop, seen = Random(seed), asyncio.get_running_loop(), []
    topics = [ow.Topic(f"t/{index}", order) for index in range(3)]
    writers = [member.writer(topic) for member in group for topic in topics]
    readers = [member.reader(topic) for member, topic in zip(group, topics, strict=True)]
    readers.append(group[0].reader("t/*", order=order, own=False))
    await asyncio.sleep(1 - loop.time())
    writer = writers[0]
    for step in range(steps):
        chance = random.random()
        if chance < 0.7:
            writer = random.choice(writers) if chance < 0.3 else writer
            data = bytes([step % 256]) * random.choices([0, 30, 3_000, 70_000], [4, 40, 5, 1])[0]
            options = random.choice([{}, {}, {"key": "k", "headers": {"step": str(step)}}])
            for _ in range(random.choices([1, 4], [9, 1])[0]):
                seen.append(_outcome(writer.write, data, **options))
        elif chance < 0.75:
            seen.append(_outcome(writer.write_many, [b"1", b"2", b"3"]))
        elif chance < 0.8:
            overflow = random.choice(list(ow.Overflow)[: 2 if order.lifetime_ns else 3])
            member, topic = random.choice(group), random.choice(topics)
            readers.append(member.reader(topic, queue_samples_max=2, overflow=overflow))
        elif chance < 0.82:
            random.choice(readers).close()
        elif chance < 0.85 and links:
            random.choice(links).loss = random.choice([0, 0, 0.3, 1]) * (step > steps // 2)
        else:
            for reader in readers:
                seen += iter(reader.read_nowait, None)
            seen += [member.counters for member in group]
        loop.advance(0.07 if random.random() < 0.02 else 0.000_1)  # every process is stalled
        await asyncio.sleep(random.choice([0.000_2, 0.002]))
    for link in links:
        link.loss = 0
    for reader in readers:
        reader.close()
        seen += [*iter(reader.read_nowait, None), copy.copy(reader.counters)]
    seen += [await member.flush() for member in group]
    seen += [member.counters for member in group]
    return seen, sum(domain.predicted for member in group for domain in member._domains)


def _on_network(schedule, **options):
    """Also observe each datagram, with its time."""
    delays = zip(NAMES, (0.1, 0.3, 1.5), strict=True)
    links = {name: simulated_network.Link(delay_ms=delay) for name, delay in delays}
    datagrams, send = [], simulated_network._Udp.sendto

    def record(udp, data, address):
        datagrams.append((udp.loop.now_ns, address, data[:8], data[24:]))  # without incarnations
        send(udp, data, address)

    with patch.object(simulated_network._Udp, "sendto", record):
        scenario = partial(schedule, list(links.values()))
        seen, predicted = simulated_network.simulate(scenario, links, restarted=False, **options)
    return seen + datagrams, predicted


def _on_one_host(schedule, **more):
    async def main():
        loop = asyncio.get_running_loop()
        clock = GroupClock(
            monotonic_ns=lambda: loop.now_ns, wall_ns=lambda: 17 * 10**17 + loop.now_ns
        )
        options = {"members": free_members(*NAMES), "clock": clock, **more}
        async with contextlib.AsyncExitStack() as stack:
            group = [ow.Participant(name, restarted=False, **options) for name in NAMES]
            for member in group:
                await stack.enter_async_context(member)
            return await schedule([], *group)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main())


PATHS = {"network": _on_network, "local": _on_one_host}


def compare_participants(path, order, seed, steps=200, traced=False):
    """Run three participants twice on virtual time; return the number of predicted PDUs."""
    schedule = partial(_schedule, ORDERS[order], seed, steps)

    def run(prediction):
        sink, settings = MemorySink(), EndpointSettings(prediction=prediction)
        trace = ow.Trace(run="r", sink=sink) if traced else None
        seen, predicted = PATHS[path](schedule, settings=settings, trace=trace)
        events = [event for batch in sink.batches for event in batch.to_pylist()]
        assert (len(events) > steps) == traced
        return seen + events, predicted

    expected, unpredicted = run(False)
    seen, predicted = run(True)
    assert unpredicted == 0
    for index, (ours, theirs) in enumerate(zip(seen, expected, strict=False)):
        assert ours == theirs, f"observation {index}: {ours!r:.900} instead of {theirs!r:.900}"
    assert len(seen) == len(expected)
    return predicted
