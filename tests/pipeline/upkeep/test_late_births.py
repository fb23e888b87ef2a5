"""A batch of Sparkplug data waits for the births that it has overtaken."""

import uuid
from threading import Event

from confluent_kafka.admin import AdminClient, NewTopic
from registry_harness.sparkplug_sessions import sessions

from orderwire.records.names import kafka_name
from orderwire.records.sparkplug import REORDER_S


def test_a_birth_that_arrives_after_the_end_of_a_batch_names_its_data(devices, monkeypatch):
    def topic(kind):
        return kafka_name(f"{group}/{kind}/edge" + "/pump" * kind.startswith("D"))

    def send(messages):
        for each in messages:
            devices.send({"": each.data}, topic(each.kind))

    class BirthsArrive(Event):
        def wait(self, timeout=None):
            assert timeout >= REORDER_S
            send(sent[4:6])

    monkeypatch.setattr("orderwire.pipeline.decoding.formats.sparkplug.births.WINDOW_NS", 10**15)
    monkeypatch.setattr("orderwire.pipeline.decoding.formats.sparkplug.order.WINDOW_NS", 10**15)
    group, sent = f"spBv1.0/{uuid.uuid4().hex[:8]}", sessions(2, 3)
    admin = AdminClient({"bootstrap.servers": devices.servers, "log_level": 0})
    wanted = [NewTopic(topic(kind), 1, 1) for kind in ("NBIRTH", "DBIRTH", "DDATA")]
    for created in admin.create_topics(wanted).values():
        created.result()
    send(sent[:4] + sent[6:])
    devices.ingest(topics=f"{group}/DDATA/#", payload_format="sparkplug", stop=BirthsArrive())
    assert devices.column("name") == ["D0", "D0", "D1", "D1", "D1"]
