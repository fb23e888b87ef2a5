"""A recording bridge without a source, and a broker whose files the test can read."""

import asyncio
import base64
from contextlib import ExitStack, asynccontextmanager

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Persistent
from orderwire.broker.wire.batch import COMPRESSION_MASK, walk
from orderwire.broker.wire.compression import Compression
from orderwire.recorder.black_box import BlackBox, Triggers
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.server.broker import BrokerProcess
from orderwire.spool.status.run import BridgeRole


class Log(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self._folder = folder / "data"
        self.address = self.enter_context(BrokerProcess.start(self._folder, tied=True)).address

    def batches(self, kafka_topic):
        """Return the codec and the number of records of each stored batch."""
        admin = AdminClient({"bootstrap.servers": self.address})
        (described,) = admin.describe_topics(TopicCollection([kafka_topic])).values()
        topic_id = base64.b64decode(f"{described.result().topic_id}==").hex()
        (segment,) = self._folder.glob(f"topics/{topic_id}/0/*.log")
        headers = [header for _, header in walk(segment.read_bytes())]
        return [(Compression(it.attributes & COMPRESSION_MASK), it.count) for it in headers]


class Bridge:
    def __init__(self, participant, name):
        self.participant = participant
        report = Report()
        report.recording.begin(participant.start_status(), name)
        box = BlackBox(participant, Triggers((f"{name}/alarm",), 10**9, 0), report)
        durability = Persistent(kafka_topic=name)
        self.inbound = Inbound(
            participant, Fifo(), durability, report, prefix=name, patterns=["**"], black_box=box
        )

    def write(self, topic, payload, schema=None):
        self.inbound.write(self.inbound.channel(topic, self.inbound.durability, schema), payload)

    async def uploaded(self):
        """Wait for the log, without flushing."""
        while self.participant.spool.samples:
            await asyncio.sleep(0.01)


@asynccontextmanager
async def recording(log, name, spool, upload_bytes_per_s=None, **options):
    """Yield a bridge whose prefix and Kafka topic are `name`. The topic `alarm` is a trigger."""
    participant = Participant(name, brokers=log.address, spool=spool, **options)
    kept = (f"{name}/kept",)
    role = BridgeRole("mqtt", name, (f"{name}/**",), name, kept, 1 << 20, upload_bytes_per_s)
    participant.declare_bridge(role)
    async with participant, asyncio.timeout(DEADLINE_S):
        yield Bridge(participant, name)
