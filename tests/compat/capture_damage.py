"""Write `damaged-RELEASE.tar.xz` with the installed release: `capture_damage.py RELEASE`.

The topics `known` and `unknown` hold the transactions a, b and c. The abort marker of b is lost,
before and after the last producer snapshot. Release 0.4.0 has repaired both logs; a later one has
only opened them. The offset 2 of the group `station` is in a snapshot of the offsets topic.
"""

import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from broker_harness import transactional
from broker_harness.lost_markers import damage, stored_batches
from confluent_kafka import Consumer, TopicPartition
from polling import DEADLINE_S

from orderwire.broker.log import DiskStorage
from orderwire.server.broker import BrokerProcess


def write_transactions(address, topic):
    transactional.create(address, topic, 1, **{"retention.ms": "-1"})
    writer = transactional.producer(address, topic)
    for value in "abc":
        transactional.begin(writer, topic, f"<{topic} {value}>", 1)
        (writer.abort_transaction if value == "b" else writer.commit_transaction)(DEADLINE_S)


def commit(address, group, offsets, times=1):
    with closing(Consumer(transactional.client(address, group_id=group))) as consumer:
        for _ in range(times):
            consumer.commit(offsets=offsets, asynchronous=False)


def capture(data, release):
    with BrokerProcess.start(data) as broker:
        write_transactions(broker.address, "known")
        write_transactions(broker.address, "unknown")
        commit(broker.address, "station", [TopicPartition("known", 0, 2)])
        commit(broker.address, "busy", [TopicPartition("known", 0, 0, "m" * 4_000)], 2_060)
    for topic in ("known", "unknown"):
        segments = data.glob("topics/*/0/*.log")
        (folder,) = (it.parent for it in segments if f"<{topic} a>".encode() in it.read_bytes())
        storage = DiskStorage(folder)
        damage(storage, stored_batches(storage)[3])
        if topic == "unknown":  # as after a kill
            for path in [folder / "clean", folder / "checkpoint", *folder.glob("*.producers")]:
                path.unlink(missing_ok=True)
        storage.write_file("damaged", f"{0:020}.log is corrupt".encode())
    if release == "0.4.0":
        command = [sys.executable, "-m", "orderwire", "log", "repair", "--data", data]
        subprocess.run(command, check=True)
    BrokerProcess.start(data).stop()
    (data / "reserve").unlink(missing_ok=True)
    with tarfile.open(Path(__file__).with_name(f"damaged-{release}.tar.xz"), "w:xz") as archive:
        archive.add(data, "data")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        capture(Path(temporary) / "data", sys.argv[1])
