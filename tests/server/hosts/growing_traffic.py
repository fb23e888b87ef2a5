"""A participant with a spool and a Kafka producer, which write while the hosts change.

Both know only the first host. Each empty input line is answered once the log has further samples.
A line with the final address ends the run: the log must then hold every sample once, in order, and
the position, user and ACL from the start must remain.
"""

import queue
import sys
import threading
import time
from contextlib import closing

from confluent_kafka import Consumer, Producer, TopicPartition, admin
from polling import DEADLINE_S
from traffic import KAFKA, LOG

from orderwire import Credentials, Position
from orderwire.sync import Participant

ROBOT = KAFKA | {"sasl.username": "robot", "sasl.password": "secret"}


def enrol(address):
    """Create a user who is not in `users.txt`, and may use only the topic `plain`."""
    client = admin.AdminClient(KAFKA | {"bootstrap.servers": address})
    scram = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_256, 4096)
    user = admin.UserScramCredentialUpsertion("robot", scram, b"secret")
    rule = admin.AclBinding("TOPIC", "plain", "LITERAL", "User:robot", "*", "ALL", "ALLOW")
    client.alter_user_scram_credentials([user])["robot"].result(DEADLINE_S)
    client.create_acls([rule])[rule].result(DEADLINE_S)
    client.create_topics([admin.NewTopic("plain", 1)])["plain"].result(DEADLINE_S)


def participant(name, address, **options):
    credentials = Credentials.load(cert="keys/app.pem", key="keys/app.key", ca="keys/ca.pem")
    return Participant(
        name, address=address, credentials=credentials, broker_config=KAFKA, **options
    )


def write(first):
    """Return the samples and the final address."""
    requests = queue.SimpleQueue()
    threading.Thread(target=lambda: [*map(requests.put, sys.stdin)], daemon=True).start()
    producer = Producer(ROBOT | {"bootstrap.servers": first, "enable.idempotence": True})
    written = []
    with participant("ana@app", first, spool="spool") as ana:
        log = ana.writer(LOG)
        log.write(b"consumed")
        log.flush()
        with closing(ana.reader(LOG, start=Position("billing"))) as reader:
            assert reader.take(DEADLINE_S).data == b"consumed"
            reader.commit()
        while True:
            is_requested = not requests.empty()
            written.append(data := b"%d" % len(written))
            producer.produce("plain", data)
            log.write(data)
            ana.flush_spool()
            if is_requested:
                assert not log.flush()
                assert producer.flush(DEADLINE_S) == 0
                if address := requests.get().strip():
                    return written, address
                print(len(written), flush=True)
            time.sleep(0.02)


def main(first):
    enrol(first)
    written, address = write(first)
    with participant("ben@app", address) as ben:
        replay = ben.reader(LOG, start=Position("billing"))
        assert [replay.take(DEADLINE_S).data for _ in written] == written
    with closing(Consumer(KAFKA | {"bootstrap.servers": address, "group.id": "g"})) as consumer:
        consumer.assign([TopicPartition("plain", 0, 0)])
        assert [consumer.poll(DEADLINE_S).value() for _ in written] == written
    robot = admin.AdminClient(ROBOT | {"bootstrap.servers": address})
    assert list(robot.list_topics(timeout=DEADLINE_S).topics) == ["plain"]


if __name__ == "__main__":
    main(*sys.argv[1:])
