"""The sink writes every row or fails."""

import pyarrow as pa
import pytest
from polling import DEADLINE_S
from pyspark.sql.pandas.types import from_arrow_schema

from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.log.client import ReadLimits
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.source.datasource import OrderwireDataSource

pytestmark = pytest.mark.network


def write(servers, columns, options):
    batch = pa.RecordBatch.from_pydict(columns)
    source = OrderwireDataSource({"kafka.bootstrap.servers": servers} | options)
    source.writer(from_arrow_schema(batch.schema), False).write(iter([batch]))


def values(servers, topic):
    client = KafkaClient([("bootstrap.servers", servers)])
    (marks,) = client.bounds(client.partitions([topic])).values()
    chunks = list(client.read(OffsetRange(topic, 0, *marks), ReadLimits()))
    client.close()
    return [message.value() for chunk in chunks for message in chunk]


def test_rows_reach_their_topics_in_order_through_a_full_queue(servers, new_topic):
    topics = [new_topic("even", 1), new_topic("odd", 1)]
    data = [b"%d" % n for n in range(200)]
    small = {"kafka.queue.buffering.max.messages": "50"}
    write(servers, {"Value": data, "topic": topics * 100}, small)
    assert [values(servers, topic) for topic in topics] == [data[::2], data[1::2]]


@pytest.mark.parametrize(
    ("columns", "options", "message"),
    [
        ({"data": ["x"]}, {}, "no column 'value'"),
        ({"value": [1]}, {}, "type bigint; cast it to string or binary"),
        ({"value": ["x"], "VALUE": ["y"]}, {}, "two columns"),
        ({"value": ["x"]}, {"topic": ""}, "no topic"),
        ({"value": ["x"], "topic": [None]}, {"topic": ""}, "a row has topic None"),
        ({"value": ["x"]}, {"topik": "t"}, "unknown option 'topik'"),
        ({"value": ["x"], "partition": pa.array([7], "int32")}, {}, "Unknown partition"),
        ({"value": [bytes(2 << 20)]}, {}, "too large"),
        ({"value": [bytes(2 << 20)]}, {"kafka.max.request.size": "9000000"}, "TOO_LARGE"),
    ],
)
def test_a_row_that_cannot_be_written_fails_the_task(servers, new_topic, columns, options, message):
    with pytest.raises(PipelineError, match=message):
        write(servers, columns, {"topic": new_topic("refused", 1)} | options)


@pytest.mark.spark
def test_a_stream_copies_a_topic_and_resumes(spark, servers, new_topic, checkpoint):
    source, copy = new_topic("source", 1), new_topic("copy", 1)
    brokers = {"kafka.bootstrap.servers": servers}
    options = brokers | {"subscribe": source, "startingOffsets": "earliest"}
    records = spark.readStream.format("orderwire").options(**options).load()
    for data in ([b"a", None], [b"c"]):
        write(servers, {"value": data}, {"topic": source})
        writer = records.writeStream.format("orderwire").queryName("copy")
        writer = writer.options(**brokers, topic=copy, checkpointLocation=checkpoint)
        assert writer.trigger(availableNow=True).start().awaitTermination(DEADLINE_S)
    assert values(servers, copy) == [b"a", None, b"c"]
