"""The source during ordinary events: new records, restarts, backups and recreated topics."""

import json
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness.frames import Frame, produce, struct
from loopback import free_members
from polling import DEADLINE_S, Poller

from orderwire.pipeline.errors import BrokerUnavailableError, DataLossError, PipelineError
from orderwire.pipeline.log import kafka_client
from orderwire.server.broker import BrokerProcess

N = struct(n=pa.int64())
until = Poller(interval_s=0.05).blocking


class Log:
    def __init__(self, servers):
        self.servers = servers
        settings = {"bootstrap.servers": servers, "allow.auto.create.topics": False}
        self.admin = AdminClient(settings | {"log_level": 0})

    def create(self, topic, *values, partitions=1):
        self.admin.create_topics([NewTopic(topic, partitions, 1)])[topic].result(DEADLINE_S)
        self.write(topic, *values)

    def write(self, topic, *values):
        produce(self.servers, topic, *(b'{"n": %d}' % n for n in values))

    def delete(self, topic):
        self.admin.delete_topics([topic])[topic].result(DEADLINE_S)

    def expire(self, topic, offset):
        (done,) = self.admin.delete_records([TopicPartition(topic, 0, offset)]).values()
        done.result(DEADLINE_S)


@pytest.fixture
def log(servers):
    yield (log := Log(servers))
    log.admin = None


def numbers(rows):
    return sorted(rows["n"].to_pylist())


@pytest.mark.parametrize("tasks", [None, 3])
def test_a_view_has_the_records_that_the_log_has_now(site, log, load, caplog, tasks):
    log.create(f"{site}.a")
    views = [load(f"{site}/#", N, minPartitions=tasks).view()]
    log.write(f"{site}.a", *range(6))
    log.create(f"{site}.empty")
    views.append(load(f"{site}/#", N, minPartitions=tasks).view())
    fixed = load(f"{site}.a", N, endingOffsets=json.dumps({f"{site}.a": {"0": 6}})).view()
    log.write(f"{site}.a", 6, 7)
    log.write(f"{site}.empty", 8)
    log.create(f"{site}.new", 9)
    assert [numbers(view()) for view in views] == [list(range(10))] * 2
    assert numbers(fixed()) == list(range(6))
    log.expire(f"{site}.a", 3)
    views.append(load(f"{site}/#", N, minPartitions=tasks).view())
    assert [numbers(view()) for view in views] == [list(range(3, 10))] * 3
    assert f"{site}.a/0: offsets 0 to" in caplog.text
    lenient = load(f"{site}/#", N, minPartitions=tasks, failOnDataLoss=False).view()
    log.delete(f"{site}.new")
    with pytest.raises(DataLossError, match=f"{site}.new/0: offsets 0 to 0 are gone"):
        views[2]()
    log.delete(f"{site}.a")
    log.create(f"{site}.a", 10)
    with pytest.raises(DataLossError, match=f"{site}.a/0: offsets 1 to"):
        views[1]()
    assert numbers(views[0]()) == numbers(lenient()) == [8, 10]


@pytest.mark.parametrize("count", [3, 10, 30])
def test_a_recreated_topic_delivers_all_its_records_if_loss_is_allowed(site, log, load, count):
    def stream():
        return load(site, N, failOnDataLoss=False)

    log.create(site, *range(10), partitions=2)
    (running := stream()).trigger()
    old, new = running.position, list(range(100, 100 + count))
    log.delete(site)
    log.create(site, *new)
    assert numbers(running.trigger()) == new
    assert numbers(stream().replay(old, running.position)) == new
    # The records of an uncommitted batch are gone, and the new ones must not take their place.
    restarted = stream()
    assert numbers(restarted.replay(None, old)) == []
    assert numbers(restarted.trigger()) == new
    log.write(site, 7)
    assert numbers(running.trigger()) == numbers(restarted.trigger()) == [7]


def test_a_task_skips_a_deleted_topic_if_loss_is_allowed(site, log, load, caplog):
    log.create(f"{site}.a", 0)
    log.create(f"{site}.b", 1, 2)
    run = load(f"{site}/#", N, failOnDataLoss=False).prepare()
    log.delete(f"{site}.b")
    assert numbers(run()) == [0]
    assert f"skipped {site}.b/0: offsets 0 to 1 are gone" in caplog.text


def test_a_truncated_log_continues_from_its_end_if_loss_is_allowed(site, log, load, caplog):
    log.create(site, 0, 1)
    (stream := load(site, N, failOnDataLoss=False)).trigger()
    stream.position[site]["0"] = 50  # as after the restore of an older backup
    assert numbers(stream.trigger()) == []
    log.write(site, 2)
    assert numbers(stream.trigger()) == [2]
    assert "was truncated to offset 2" in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {"topics": "{}/#", "exclude": "{}/b"},
        {"topics": "{}/a"},
        {"topics": None, "subscribe": "{}.a"},
    ],
    ids=["exclude", "topics", "subscribe"],
)
def test_a_restart_may_leave_out_topics_and_take_them_again(site, log, load, caplog, options):
    def triggers(stream):
        return [n for _ in range(8) for n in numbers(stream.trigger())]

    options = {name: value and value.format(site) for name, value in options.items()}
    topics = options.pop("topics")
    log.create(f"{site}.a", 0)
    log.create(f"{site}.b", 1)
    (whole := load(f"{site}/#", N)).trigger()
    part = load(topics, N, **options)
    assert numbers(part.replay(None, whole.position)) == [0]
    assert f"skips {site}.b/0 offsets 0 to 0" in caplog.text
    log.write(f"{site}.a", 2)
    log.write(f"{site}.b", 3)
    assert triggers(part) == [2]
    (again := load(f"{site}/#", N)).position = part.position
    assert triggers(again) == [3]
    log.delete(f"{site}.b")
    assert triggers(part) == []
    with pytest.raises(DataLossError, match=r"known partitions are gone.*option exclude"):
        triggers(again)
    (without := load(f"{site}/#", N, exclude=f"{site}/b")).position = again.position
    assert triggers(without) == []


@pytest.mark.parametrize(("start", "expected"), [("earliest", [0, 1]), ("latest", [1])])
def test_the_first_batch_is_repeated_from_its_original_start(site, log, load, start, expected):
    log.create(f"{site}.a", 0)
    killed = load(f"{site}/#", N, startingOffsets=start)
    if start == "latest":
        killed.trigger()  # returns the initial offset
    log.write(f"{site}.a", 1)
    assert numbers(killed.trigger()) == expected
    log.write(f"{site}.a", 2)
    log.create(f"{site}.b", 3)
    restarted = load(f"{site}/#", N, startingOffsets=start)
    assert numbers(restarted.replay(None, killed.position)) == expected
    assert numbers(restarted.trigger()) == [2, 3]


def test_a_checkpoint_is_checked_although_spark_has_fixed_the_end_first(site, log, load, caplog):
    def restart(checkpoint, **options):
        """Before 4.2, Spark's wrapper for availableNow makes the calls in this order."""
        frame = load(f"{site}/#", **options)
        reader = frame.source.streamReader(frame.schema)
        try:
            reader.latestOffset()
            reader.partitions(checkpoint, checkpoint)
            return reader.initialOffset()
        finally:
            reader.stop()

    log.create(f"{site}.a", 0)
    log.create(f"{site}.b", 1)
    (first := load(f"{site}/#", startingOffsets="latest")).trigger()
    stored, logs = first.position, first.position["#logs"]
    log.write(f"{site}.a", 2)
    assert restart(stored, startingOffsets="latest")[f"{site}.a"] == {"0": 1}
    restart(stored, exclude=f"{site}/b")
    assert "would be read from their start" in caplog.text
    for change, problem in [
        ({"columns": [["n", "`n` bigint"]]}, "had `n` bigint"),
        ({"last": {f"{site}.a": {"0": [0, 0, "other"]}}}, "has a different record"),
    ]:
        with pytest.raises(PipelineError, match=problem):
            restart(stored | {"#logs": logs | change})
    log.delete(f"{site}.b")
    with pytest.raises(DataLossError, match="known partitions are gone"):
        restart(stored)


def test_a_stored_checkpoint_of_version_2_opens(site, log, load):
    log.create(site, 0, 1, 2, 3)
    logs = {"version": 2, "ids": {}, "last": {}, "first": {site: {"0": 1}}, "paused": [["old", 0]]}
    stored = {site: {"0": 3}, "old": {"0": 5}, "#logs": logs}
    stream = load(site, N)
    assert numbers(stream.replay(None, stored)) == [1, 2]
    assert numbers(stream.trigger()) == [3]
    assert (stream.position["old"], stream.position["#logs"]["paused"]) == ({"0": 5}, [["old", 0]])
    with pytest.raises(PipelineError, match="format version 3"):
        load(site, N).replay(None, stored | {"#logs": {"version": 3}})


@pytest.mark.network
@pytest.mark.parametrize("moment", ["planning", "before a task", "within a task"])
def test_a_stream_waits_for_a_stopped_broker(tmp_path, monkeypatch, caplog, request, moment):
    def stop():
        broker.stop()
        monkeypatch.setattr(kafka_client, "REQUEST_SECONDS_MAX", 0.2)

    def stop_and_read(client, *arguments):
        monkeypatch.undo()
        stop()
        return client.read(*arguments)

    (servers,) = free_members("broker").values()
    options = {"kafkaConsumer.pollTimeoutMs": 3_000, "kafka.reconnect.backoff.max.ms": 100}
    stream = Frame(servers, "a", N, **options)
    request.addfinalizer(stream.stop)
    with BrokerProcess.start(tmp_path, listen=servers) as broker, ThreadPoolExecutor() as pool:
        Log(servers).create("a", 0)
        stream.trigger()
        Log(servers).write("a", 1)
        run = stream.trigger if moment == "planning" else stream.prepare()
        if moment == "within a task":
            monkeypatch.setattr(kafka_client.KafkaClient, "read", stop_and_read)
        else:
            stop()
            with pytest.raises(BrokerUnavailableError):  # a new query may have a wrong address
                (new := Frame(servers, "a", N)).trigger()
            new.stop()
        rows = pool.submit(run)
        until(lambda: rows.done() or caplog.text.count("; retrying") >= 2)
        monkeypatch.undo()
        with BrokerProcess.start(tmp_path, listen=servers):
            assert numbers(rows.result(DEADLINE_S)) == [1]
