"""Appends the records and the status of bridges, with times that a test chooses."""

import time
import zlib
from datetime import UTC, datetime
from itertools import count

from broker_harness.persistent_topics import produce

from orderwire.records.names import kafka_name
from orderwire.records.records import HEADER, RecordHeader, SpreadHeader, encode_header
from orderwire.records.routing import Router
from orderwire.records.status.records import (
    Page,
    RunHeartbeat,
    RunIdentity,
    StreamStatus,
    encode_status,
    status_key,
)
from orderwire.records.status.topics import status_topic

ORIGIN_S = int(time.time()) - 7_200
_IDS = count(1)


def ns(second):
    return ORIGIN_S * 10**9 + round(second * 10**9)


def iso(second):
    return f"{datetime.fromtimestamp(ORIGIN_S + second, UTC):%Y-%m-%dT%H:%M:%S.%f}Z"


def window(start, end):
    return "--start", iso(start), "--end", iso(end)


class DatedRun:
    """One run of a bridge with one stream, which has a sample at each of these seconds."""

    def __init__(self, brokers, source, topic, seconds, kind="mqtt"):
        self.brokers, self.source, self.topic, self.kind = brokers, source, topic, kind
        self.seconds, self.id, self.log = list(seconds), next(_IDS), kafka_name(topic)

    def upload(self, without=(), causes=(), partitions=1):
        records, router = [], Router(lambda key, among: zlib.crc32(key) % among, 0)
        router.partitions = partitions
        for number, second in enumerate(self.seconds, 1):
            fields = self.id, number, self.topic, self.log, self.source, ns(second), causes
            route = router.route(b"%d" % number, 0, ns(second), causes, 0)
            header = RecordHeader(1, *fields)
            if route.spread:
                header = SpreadHeader(2, *fields, spread=route.spread)
            record = {"value": b'{"second": %g}' % second, "timestamp": ns(second) // 10**6}
            record["partition"] = route.partition
            if second not in without:
                records.append(record | {"headers": {HEADER: encode_header(header)}})
        produce(self.brokers, self.log, records)
        return self

    def report(self, start, end, state="stopped", spooled=0, drops=(), interval_ms=10_000):
        last, times = len(self.seconds), (ns(self.seconds[0]), ns(self.seconds[-1]))
        stream = StreamStatus(self.id, self.topic, self.log, last, last - spooled, last, *times)
        identity = RunIdentity(self.source, self.kind, (self.topic,) if self.kind else ())
        status = (
            Page(self.id, 1, 0, (stream,), tuple(drops), identity),
            RunHeartbeat(self.id, 1, state, ns(start), ns(end), 1, interval_ms=interval_ms),
        )
        logged = {"timestamp": ns(end) // 10**6}
        records = [{"key": status_key(it), "value": encode_status(it), **logged} for it in status]
        produce(self.brokers, status_topic(self.source), records)
        return self
