"""Participants and a Kafka producer that know one host, and write until standard input closes.

Each input line is answered once further samples have been flushed and delivered in total order.
At the end, the log and the total-order reader must hold every sample once, in order.
"""

import sys
import threading
from contextlib import closing
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition
from polling import DEADLINE_S

from orderwire import Credentials, Fifo, Persistent, SelectiveTotal, Topic
from orderwire.sync import Participant

LOG = Topic("traffic/log", order=Fifo(), durability=Persistent())
TOTAL = Topic("traffic/total", order=SelectiveTotal())
KAFKA = {
    "security.protocol": "SASL_SSL",
    "ssl.ca.location": "keys/ca.pem",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": "admin",
    "sasl.password": Path("password.txt").read_text().strip(),
    "socket.timeout.ms": 5_000,
}


def main(first, everyone):
    credentials = Credentials.load(cert="keys/app.pem", key="keys/app.key", ca="keys/ca.pem")
    options = {"address": first, "credentials": credentials, "broker_config": KAFKA}
    producer = Producer(KAFKA | {"bootstrap.servers": first, "enable.idempotence": True})
    requested, ended = threading.Semaphore(0), threading.Event()

    def listen():
        for _ in sys.stdin:
            requested.release()
        ended.set()

    with Participant("ana@app", **options) as ana, Participant("ben@app", **options) as ben:
        ordered, log, total = ben.reader(TOTAL), ana.writer(LOG), ana.writer(TOTAL)
        total.wait_matched(timeout_s=DEADLINE_S)
        threading.Thread(target=listen, daemon=True).start()
        written = []
        while not ended.wait(0.1):
            is_requested = requested.acquire(blocking=False)
            written.append(data := b"%d" % len(written))
            producer.produce("plain", data)
            log.write(data)
            total.write(data)
            assert not log.flush()
            assert producer.flush(DEADLINE_S) == 0
            assert ordered.take(DEADLINE_S).data == data
            if is_requested:
                print(len(written), flush=True)
        replay = ben.reader(LOG, start="earliest")  # its Kafka client is created only now
        assert [replay.take(DEADLINE_S).data for _ in written] == written
    with closing(Consumer(KAFKA | {"bootstrap.servers": everyone, "group.id": "g"})) as consumer:
        consumer.assign([TopicPartition("plain", 0, 0)])
        assert [consumer.poll(DEADLINE_S).value() for _ in written] == written


if __name__ == "__main__":
    main(*sys.argv[1:])
