"""Payloads through a broker into a Delta table. The tasks run in this process."""

from contextlib import nullcontext

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S

from orderwire.cli.main import main
from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.spark import session


class Table:
    """A new topic with two partitions, and its table."""

    def __init__(self, servers, topic, folder):
        self.servers, self.topic, self.lake = servers, topic, Lake(folder)

    def publish(self, *payloads, partition=0):
        producer = Producer({"bootstrap.servers": self.servers, "log_level": 0, "linger.ms": 0})
        producer.list_topics(self.topic, DEADLINE_S)
        for payload in payloads:
            producer.produce(self.topic, payload, partition=partition)
        assert producer.flush(DEADLINE_S) == 0

    def ingest(self, *payloads, **options):
        """Return the numbers of rows and of dead letters that were added."""
        self.publish(*payloads)
        source = TopicSource(bootstrap=self.servers)
        done = ingest_table(
            inline_spark(), source, self.lake, topics=self.topic, table="t", **options
        )
        return done.rows, done.dead_letters

    def command(self, spark, *options):
        line = ["ingest", "--address", self.servers, "--lake", str(self.lake.root), *options]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(session, "spark_session", lambda _: nullcontext(spark))
            result = CliRunner().invoke(main, line, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result.output

    def column(self, name):
        order = [("_partition", "ascending"), ("_offset", "ascending")]
        return self.lake.read_arrow("t").sort_by(order)[name].to_pylist()

    def reasons(self):
        return self.lake.read_arrow("t_dead_letters")["reason"].to_pylist()


@pytest.fixture
def table(servers, new_topic, tmp_path):
    return Table(servers, new_topic("devices", 2), tmp_path / "lake")
