"""A stream's cached header encoding equals `encode_header`, byte for byte."""

from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from orderwire import Persistent
from orderwire.records.records import HEADER, Cause, encode_header
from orderwire.records.samples import Envelope, Kept
from orderwire.spool.stream import Buffer, Stream

POSITIVE = st.integers(1, 2**63 - 1)
SIGNED = st.integers(-(2**63), 2**63 - 1)
TEXT = st.text(max_size=8) | st.sampled_from(['"],\\', "\n\0é𝄞"])
CAUSES = st.lists(st.builds(Cause, POSITIVE, POSITIVE, TEXT, SIGNED), max_size=2).map(tuple)
SAMPLES = st.lists(st.tuples(POSITIVE, SIGNED, SIGNED, st.integers(0, 4_095), CAUSES), min_size=1)


@given(TEXT, TEXT, TEXT, st.integers(-1, 4_095), SAMPLES)
def test_headers_and_timestamps_are_those_of_the_plain_encoder(
    topic, source, run, process, samples
):
    stream = Stream(
        topic, Persistent(kafka_topic="log"), source, None, Buffer(99, 99, lambda: None)
    )
    stream.header.run, stream.header.process = run, process
    expected, produced, reports = [], [], []
    for sequence, number, stamp, place, causes in samples:
        stream.reserve(1)
        stream.add(
            Kept(sequence, Envelope(b"v", b"k", {"a": b"b"}), number, stamp, place, 0), causes
        )
        fields = {"sequence": sequence, "number": number, "stamp": stamp, "place": place}
        header = encode_header(replace(stream.header, causes=causes, **fields))
        expected.append((b"v", b"k", max(1, stamp // 10**6), [(HEADER, header), ("a", b"b")]))

    def produce(log, value, key, partition, report, _, timestamp, headers):
        produced.append((value, key, timestamp, headers))
        reports.append(report)

    stream.attach(SimpleNamespace(client=SimpleNamespace(produce=produce)))
    stream.produce(100)  # only one record is in flight before the first acknowledgement
    reports[0](None, None)
    stream.release()
    stream.produce(100)
    assert produced == expected
