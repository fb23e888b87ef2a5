"""Spark's source and the ingest on a topic with committed, aborted and open transactions."""

import pytest
from broker_harness.transactional import SECONDS, begin, producer

from orderwire.pipeline.ingest import TopicSource, ingest
from orderwire.pipeline.lake import Lake
from orderwire.pipeline.typed.ingest import ingest_table

pytestmark = pytest.mark.spark


def test_only_committed_records_reach_the_lake(spark, servers, new_topic, tmp_path):
    topic, lake = new_topic("transactional", 1), Lake(tmp_path / "lake")
    source, writer = TopicSource(bootstrap=servers), producer(servers, topic)

    def landed():
        ingest(spark, source, lake, topics=[topic])
        ingest_table(spark, source, lake, topics=topic, table="typed", schema="n long")
        raw = lake.read_arrow("raw_messages").column("offset").to_pylist()
        return sorted(raw), sorted(lake.read_arrow("typed").column("n").to_pylist())

    begin(writer, topic, b'{"n": 1}', 1)
    writer.commit_transaction(SECONDS)
    begin(writer, topic, b'{"n": 2}', 1)
    writer.abort_transaction(SECONDS)
    begin(writer, topic, b'{"n": 3}', 1)
    assert landed() == ([0], [1])
    uncommitted = TopicSource(bootstrap=servers, client={"isolation.level": "read_uncommitted"})
    assert sorted(row.offset for row in uncommitted.batch(spark, topic).collect()) == [0, 2, 4]
    writer.commit_transaction(SECONDS)
    assert landed() == ([0, 4], [1, 3])
