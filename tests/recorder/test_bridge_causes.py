"""The causes that a bridge computes, and that its spool and its backlog therefore carry."""

from broker_harness.persistent_topics import asynchronous, consume

from orderwire import Fifo, Participant, Persistent
from orderwire.messaging.store_first import Recorder
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.records.records import decode_header
from orderwire.records.schemas import Schema
from orderwire.server.broker import BrokerProcess


@asynchronous
async def test_a_pattern_lists_the_changed_causes_or_else_the_newest(tmp_path):
    with BrokerProcess.start(tmp_path / "log", tied=True) as log:
        recorder = Recorder(Participant("bridge", brokers=log.address), Fifo())
        durability = Persistent(kafka_topic="robot")
        inbound = Inbound(recorder, Fifo(), durability, Report(), patterns=["**"])
        channels = {
            name: inbound.channel(name, durability, Schema(name, "cdr")) for name in "abcde"
        }
        for at, name in enumerate("abcdeeeded"):
            inbound.write(channels[name], b"%d" % at)
        await recorder.close()
        records = sorted(consume(log.address, "robot"), key=lambda each: each.value())
    causes = [decode_header(each.headers()[0][1]).causes for each in records]
    types = ["".join(cause.topic[-1] for cause in each) for each in causes]
    assert types == ["", "a", "ab", "abc", "abcd", "d", "d", "e", "d", "e"]
