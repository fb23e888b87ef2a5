"""Seeded schedules in which a core must behave the same with and without its predictor."""

import contextlib
from random import Random

from orderwire.base import Indicate, RemoteProtocolError, Send, ms
from orderwire.messaging.causal.core.catalog import algorithm
from orderwire.messaging.causal.core.pdu import Delivered, Lost, Multicast, Restarted, Sent
from orderwire.messaging.causal.core.prediction.cores import predictor_for
from orderwire.messaging.causal.core.settings import OrderingSettings

ALGORITHMS = ("bounded-jang", "fifo", "unordered")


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
        """Give both cores an input. If one refuses it, so must the other."""
        outcomes = []
        for core in self.plain, self.fast:
            try:
                outcomes.append(getattr(core, method)(*arguments))
            except RemoteProtocolError as error:
                outcomes.append(str(error))
        assert outcomes[0] == outcomes[1]
        assert state_of(self.fast) == state_of(self.plain)
        if isinstance(outcomes[0], str):
            raise RemoteProtocolError(outcomes[0])
        return outcomes[0]

    def send(self, destinations, now, predicts=True):
        """Return each copy's destination and bytes."""
        predictor, command = self.predictor, Multicast(b"x", destinations)
        to = predictor.addressees(destinations)
        predicts = predicts and to.peers
        effects = self.plain.submit(command, now) if predicts else self.both("submit", command, now)
        copies = [(e.to, self.codec.encode(e.pdu)) for e in effects if isinstance(e, Send)]
        if predicts:
            bound = predictor.plain_bytes(to, now)
            controls = predictor.send(to, now)
            assert not bound or max(map(len, controls)) <= bound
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


def compare_cores(name, seed, steps=300, crowded=False):
    """Lose, repeat, reorder and delay PDUs, and restart members.

    A `crowded` group has long tags. Returns how many PDUs were predicted and how many not.
    """
    random = Random(seed)
    size = random.choice([12 if crowded else 4] * 2 + [200])
    ids = random.sample(range(size), 12 if crowded else random.randint(2, 4))
    settings = OrderingSettings(members=size, lifetime_ns=ms(100 if crowded else 5), tick_ns=1_000)
    members = {me: Pair(name, me, settings) for me in ids}

    def some():
        return sum(1 << each for each in random.sample(ids, random.randint(1, min(4, len(ids)))))

    usual, now, flying = {me: some() for me in ids}, 17 * 10**17, []
    ended = []
    for _ in range(steps):
        now += random.choices([0, 700, 40_000, ms(1), ms(5)], [10, 10, 70, 8, 1])[0]
        me, chance = random.choice(ids), random.random()
        if chance < 0.01:
            ended.append(members[me])
            members[me] = Pair(name, me, settings)
            now += ms(1)
            for other in ids:
                if other != me and random.random() < 0.5:  # the others only see its new PDUs
                    members[other].both("submit", Restarted(me), now)
                elif other != me and name == "fifo":  # lose PDUs up to the number that it expects
                    for _ in range(ended[-1].plain._sent[other]):
                        members[me].send(1 << other, now)
                        now += settings.tick_ns
        elif chance < 0.05:
            members[me].both("wake", now)
        elif chance < 0.25 or not flying:
            to = usual[me] if random.random() < (0.2 if crowded else 0.8) else some()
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
    pairs = [*ended, *members.values()]
    return sum(each.hits for each in pairs), sum(each.misses for each in pairs)
