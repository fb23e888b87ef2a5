"""The programs that `plant.py` compares Orderwire with. Each imports only what it needs.

script TRIGGER_S TABLE                   paho and deltalake, without a log
forward BROKERS LINGER_MS                paho into Kafka, with the MQTT topic as the key
stream TRIGGER_S TABLE BROKERS SETTINGS  Structured Streaming from Kafka into delta-spark
"""

import json
import sys
import time
from collections import deque
from collections.abc import Callable
from typing import Any

TOPIC = "plant"
SCHEMA = "n long, sent double, celsius double, bar double, state string"


def subscriber(receive: Callable[[Any], None]) -> Any:
    from paho.mqtt.client import CallbackAPIVersion, Client

    client = Client(CallbackAPIVersion.VERSION2)
    client.on_message = lambda _client, _data, message: receive(message)
    client.connect("127.0.0.1")
    client.subscribe("plant/#", qos=1)
    return client


def script(trigger_s: str, table: str) -> None:
    import pyarrow as pa
    from deltalake import write_deltalake

    rows, interval_s = deque[dict[str, Any]](), float(trigger_s)

    def receive(message: Any) -> None:
        rows.append({"topic": message.topic, **json.loads(message.payload)})

    subscriber(receive).loop_start()
    while True:
        time.sleep(interval_s - time.monotonic() % interval_s)
        if batch := [rows.popleft() for _ in range(len(rows))]:
            write_deltalake(table, pa.Table.from_pylist(batch), mode="append")


def forward(brokers: str, linger_ms: str) -> None:
    from confluent_kafka import Producer

    producer = Producer(
        {"bootstrap.servers": brokers, "linger.ms": linger_ms, "compression.type": "zstd"}
    )

    def receive(message: Any) -> None:
        while True:
            try:
                producer.produce(TOPIC, message.payload, message.topic)
                break
            except BufferError:
                producer.poll(0.1)
        producer.poll(0)

    subscriber(receive).loop_forever()


def stream(trigger_s: str, table: str, brokers: str, settings: str) -> None:
    from pyspark.sql import SparkSession
    from pyspark.sql import functions as F

    spark = SparkSession.builder.config(map=json.loads(settings)).getOrCreate()
    source = {"kafka.bootstrap.servers": brokers, "subscribe": TOPIC, "startingOffsets": "earliest"}
    records = spark.readStream.format("kafka").options(**source).load()
    parsed = records.withColumn("value", F.from_json(F.col("value").cast("string"), SCHEMA))
    name = F.col("key").cast("string").alias("topic_name")
    rows = parsed.select("value.*", name, "topic", "partition", "offset", "timestamp")
    writer = rows.writeStream.format("delta").option("checkpointLocation", f"{table}.checkpoint")
    writer.trigger(processingTime=f"{trigger_s} seconds").start(table).awaitTermination()


if __name__ == "__main__":
    {"script": script, "forward": forward, "stream": stream}[sys.argv[1]](*sys.argv[2:])
