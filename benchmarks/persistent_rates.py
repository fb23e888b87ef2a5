"""Write and replay rates of a `Persistent` topic, against confluent-kafka alone on one broker.

Both write one record per call with an idempotent producer and acks=all, and then flush. Both
replay their own topic from its first record, and count the payload bytes of each.
"""

import asyncio
import os
import tempfile
import time
import uuid
from contextlib import closing

import harness
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from peers import broker_servers

from orderwire import Fifo, Participant, Persistent, Topic

WAIT_S = 120
BATCH = 1_024


def clocks() -> tuple[float, float]:
    return time.perf_counter(), time.process_time()


def since(began: tuple[float, float], count: int) -> harness.Measured:
    wall, cpu = clocks()
    return harness.Measured(units=count, wall_s=wall - began[0], cpu_s=cpu - began[1])


async def orderwire(address: str, keys: list, payload: bytes) -> list[harness.Measured]:
    topic = Topic(uuid.uuid4().hex, Fifo(), durability=Persistent())
    async with Participant("historian", brokers=address) as participant:
        writer = participant.writer(topic)
        await writer.flush(WAIT_S)
        began = clocks()
        for at in range(0, len(keys), BATCH):
            for key in keys[at : at + BATCH]:
                writer.write(payload, key=key)
            await asyncio.sleep(0)
            await writer.drain()
        await writer.flush(WAIT_S)
        written = since(began, len(keys))
    async with Participant("replayer", brokers=address) as participant:
        began, left = clocks(), len(keys) * len(payload)
        async for sample in participant.reader(topic, start="earliest"):
            left -= len(sample.data)
            if not left:
                break
        return [written, since(began, len(keys))]


def alone(address: str, keys: list, payload: bytes) -> list[harness.Measured]:
    name, config = uuid.uuid4().hex, {"bootstrap.servers": address}
    admin = AdminClient(config)
    admin.create_topics([NewTopic(name, 1, 1)])[name].result(WAIT_S)
    producer = Producer(config | {"enable.idempotence": True, "queue.buffering.max.messages": 0})
    producer.produce(name, payload, partition=0)
    producer.flush(WAIT_S)
    began = clocks()
    for at in range(0, len(keys), BATCH):
        for key in keys[at : at + BATCH]:
            producer.produce(name, payload, key)
        producer.poll(0)
    assert producer.flush(WAIT_S) == 0
    written = since(began, len(keys))
    began, left = clocks(), (len(keys) + 1) * len(payload)
    with closing(Consumer(config | {"group.id": name, "fetch.queue.backoff.ms": 5})) as consumer:
        consumer.list_topics(name, WAIT_S)  # or the first fetch waits for a retry
        consumer.assign([TopicPartition(name, 0, 0)])
        while left:
            for message in consumer.consume(min(BATCH, left // len(payload)), WAIT_S):
                left -= len(message.value())
        return [written, since(began, len(keys))]


def main() -> None:
    parser = harness.arguments(__doc__, repeats=3)
    parser.add_argument("--size", type=harness.at_least(1), default=64, help="payload bytes")
    parser.add_argument("--keys", type=harness.at_least(0), default=0, help="distinct keys")
    options = parser.parse_args()
    count = 100_000 if options.quick else 500_000
    keys = [b"%d" % (n % options.keys) if options.keys else None for n in range(count)]
    own, theirs, payload = [], [], bytes(options.size)
    with tempfile.TemporaryDirectory() as folder, broker_servers.orderwire() as broker:
        os.environ["ORDERWIRE_RUNTIME_DIR"] = folder
        os.environ.pop("ORDERWIRE_ADDRESS", None)
        for _ in range(options.repeats):
            own.append(asyncio.run(orderwire(broker.address, keys, payload)))
            theirs.append(alone(broker.address, keys, payload))
    ours, rivals, ratios = {}, {}, {}
    for at, case in enumerate(("write", "replay")):
        runs = [each[at] for each in own], [each[at] for each in theirs]
        ours[case], rivals[case] = map(harness.summarise, runs)
        ratios[case] = harness.median_ratio(*runs, harness.units_per_s)
    harness.report(
        "persistent_rates",
        ours=ours,
        rivals=rivals,
        ratios=ratios,
        repeats=options.repeats,
        as_json=options.json,
    )


if __name__ == "__main__":
    main()
