"""The records that voters append, and readers of them, without a running group of voters."""

import time
from collections import Counter
from contextlib import asynccontextmanager

from broker_harness.transactional import producer
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Participant, SelectiveTotal
from orderwire.base import NS_PER_MS
from orderwire.messaging.persistent.agreed import AgreedOrder
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.records.names import kafka_name
from orderwire.records.records import (
    GROUP_HEADER,
    HEADER,
    Cause,
    RecordHeader,
    SpreadHeader,
    StreamSpread,
    encode_header,
)

GROUP = b"the-group"


class VotersLog:
    """One founding of a group. With an empty `group`, its records are those of release 0.7.0."""

    def __init__(self, brokers, name, group=GROUP, after=None):
        self._producer = producer(brokers, name, linger_ms=0)
        self._group = group
        self._order = AgreedOrder()
        self._order.inherit(after._order.past if after else ())
        self._order.finish_joining()
        self._counts = Counter()
        self.now_ns = after.now_ns if after else time.time_ns()

    def record(self, topic, stream, *, partition=None, skew_ns=0):
        """Order a stream's next sample, whose payload is like `b"7.1"`, and return its record."""
        self._counts[stream] += 1
        self._counts[stream, partition] += 1
        self.now_ns = max(self.now_ns + 1, time.time_ns())
        sequence, stamp = self._counts[stream], self.now_ns + skew_ns
        log, causes = kafka_name(topic), self._order.causes_of(stream)
        fields = stream, sequence, topic, log, f"w{stream}", stamp, causes
        self._order.add(Cause(stream, sequence, topic, stamp))
        header = RecordHeader(1, *fields)
        if partition is not None:
            spread = StreamSpread(self._counts[stream, partition], 0, 3, NS_PER_MS)
            header = SpreadHeader(2, *fields, spread=spread)
        headers = {HEADER: encode_header(header)}
        return {
            "topic": log,
            "value": b"%d.%d" % (stream, sequence),
            "partition": partition or 0,
            "headers": headers | ({GROUP_HEADER: self._group} if self._group else {}),
        }

    def append(self, *records, commits=True):
        """Write one transaction; return the payloads."""
        self._producer.begin_transaction()
        for topic in {record["topic"] for record in records}:
            self._producer.list_topics(topic, DEADLINE_S)  # or else it waits for a second
        for record in records:
            self._producer.produce(**record)
        if commits:
            self._producer.commit_transaction(DEADLINE_S)
        else:
            assert self._producer.flush(DEADLINE_S) == 0
            self._producer.abort_transaction(DEADLINE_S)
        return [record["value"] for record in records]

    def write(self, topic, *streams, **options):
        """Commit a sample of each stream, in one transaction each; return the payloads."""
        return [self.append(self.record(topic, each, **options))[0] for each in streams]

    def close(self):
        self._producer.close()


@asynccontextmanager
async def log_reader(brokers, group=GROUP):
    """Yield an order, and a function like `Participant.reader` for readers of `group`'s log."""
    relay = await ChannelRelay.open(("127.0.0.1", 0))
    try:
        async with Participant("ana", members=free_members("ana"), brokers=brokers) as ana:

            def read(subject, **options):
                reader = ana.reader(subject, **options)
                reader._merge.group, reader._merge.is_exclusive = group, bool(group)
                return reader

            yield SelectiveTotal(relay=f"127.0.0.1:{relay.address[1]}"), read
    finally:
        await relay.close()
