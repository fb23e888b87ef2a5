"""The stored format of the records that span all topics: three of a fleet, and one of its table."""

from pathlib import Path

import msgspec
import pytest

from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal.records import CommitRecords, decode_record
from orderwire.pipeline.storage.lake import Lake

VERSION_2 = (Path(__file__).parent / "fixtures/records_v2.jsonl").read_bytes().splitlines()


def test_version_2_is_read_whole():
    first, second, third, table = (decode_record(line, "fixture") for line in VERSION_2)
    assert [state.partitions[0].end for state in first.topics.values()] == [1] * 17
    assert [(gap.topic, gap.start, gap.end) for gap in second.skipped] == [("plant.d16.heat", 1, 2)]
    assert (third.complete, third.previous, third.fleet.tables) == (
        False,
        1,
        {"flow": 0, "heat": 1},
    )
    assert (table.fleet_batch, list(table.dead_letters.values())) == (2, [1])
    assert [msgspec.json.encode(each) for each in (third, table)] == VERSION_2[2:]


def test_a_record_is_never_overwritten(tmp_path):
    records, first = CommitRecords(Lake(tmp_path), "events"), decode_record(VERSION_2[0], "fixture")
    assert records.create(first)
    assert not records.create(msgspec.structs.replace(first, topics={}))
    assert records.read(first.batch) == first


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b'{"version": 4}', "version 4.*upgrade"),
        (b'{"version": 2, "batch": 0, "packed": "AAAA"}', "is corrupt"),
    ],
)
def test_unreadable_records_are_refused(content, message):
    with pytest.raises(LakeError, match=message):
        decode_record(content, "record")
