"""A bridge's real streams and interleaver, on simulated producers that lag, fill up and fail."""

import time
from collections import deque

from msgspec.structs import replace

from orderwire import Persistent
from orderwire.records.names import shared_name
from orderwire.records.past import REPEATED, Past
from orderwire.records.records import decode_header
from orderwire.records.samples import Envelope, Kept
from orderwire.spool.series import Interleaver
from orderwire.spool.stream import Buffer, Stream

PATTERNS = ["r/**"] * 6 + ["r/map/**"]
STEPS = 60


class Producer:
    def __init__(self, random, fault_ratio):
        self.client, self.queue = self, deque()
        self._random, self._fault_ratio = random, fault_ratio

    def produce(self, log, value, key, partition, report, _, timestamp, headers):
        if self._random.random() < self._fault_ratio / 10:
            raise BufferError
        self.queue.append((decode_header(headers[0][1]), report))


class SimulatedBridge:
    """Afterwards, `written` has the stream and sequence of each write, and `log` the headers."""

    def __init__(
        self,
        random,
        name="log",
        *,
        fault_ratio=0.1,
        clock_step_ns=-(10**8) - 1,
        has_foreign_cause=False,
        repeated=REPEATED,
    ):
        self.written, self.log = [], []
        self._random, self._fault_ratio = random, fault_ratio
        self._causes, self._past, self._interleaver = {}, Past(repeated), Interleaver()
        self._clock_step_ns = clock_step_ns
        self._stamp = 1_700_000_000 * 10**9
        self._producers = [Producer(random, fault_ratio) for _ in range(2)]
        self._streams = [self._open(name, number) for number in range(len(PATTERNS))]
        for step in range(STEPS):
            if has_foreign_cause and step == STEPS * 3 // 4:
                self._past.add(99, 1, "commands", self._stamp)
            for _ in range(random.randrange(12)):
                self._write(random.choices(self._streams, [9, 5, 5, 3, 1, 1, 1])[0])
            self._upload()
        while any(each.sizes for each in self._streams):
            self._upload()

    def with_all_causes(self):
        """Return the same log as release 0.6.0 writes it."""
        return [replace(it, causes=self._causes[it.stream, it.sequence]) for it in self.log]

    def _open(self, name, number):
        topic = shared_name(PATTERNS[number], name, f"Type{number}")
        buffer = Buffer(10**6, 10**6, lambda: None)
        stream = Stream(topic, Persistent(kafka_topic=name), "bridge", None, buffer)
        stream.id = stream.header.stream = number + 1
        stream.attach(self._producers[0])
        self._interleaver.add(stream, 0, is_inherited=False)
        self._interleaver.adopt(stream)
        return stream

    def _fails(self, weight=1):
        return self._random.random() < weight * self._fault_ratio

    def _write(self, stream):
        self._stamp += self._random.choice([0, self._clock_step_ns]) if self._fails(0.2) else 10**6
        stream.reserve(1)
        key = stream.id, stream.written
        self._causes[key] = self._past.causes(stream.id)
        kept = Kept(stream.written, Envelope(b""), -1, self._stamp, 0, len(self.written))
        stream.add(kept, self._causes[key])
        self._past.add(*key, stream.topic, self._stamp)
        self.written.append(key)

    def _upload(self):
        for stream in self._streams:
            wanted = self._producers[self._fails(0.3)]
            if not stream.in_flight and stream.producer is not wanted:
                stream.attach(wanted)
            stream.produce(self._random.randrange(2) if self._fails() else 1_000)
        assert not self._interleaver.produce(time.monotonic())
        for index in self._random.sample(range(2), 2):
            self._transmit(index)
        for stream in self._streams:
            stream.release()
            self._interleaver.acknowledge(stream.id, stream.acknowledged)

    def _transmit(self, index):
        producer = self._producers[index]
        while producer.queue and not self._fails():
            header, report = producer.queue.popleft()
            self.log.append(header)
            report(None, None)
        if self._fails():  # some records arrive without an acknowledgement, and are sent again
            self.log += [header for header, _ in producer.queue][: self._random.randrange(4)]
            self._producers[index] = Producer(self._random, self._fault_ratio)
            for stream in self._streams:
                if stream.producer is producer:
                    stream.attach(self._producers[index])
