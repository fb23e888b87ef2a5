"""Broker processes on full file systems and with few file descriptors."""

import asyncio
import json
import os
import resource
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from broker_harness.cluster_client import in_sync, until
from broker_harness.cluster_fake import RealJoining, crude_cluster
from broker_harness.kafka_raw import (
    RawClient,
    fetch_errors,
    group_errors,
    metadata_errors,
    produce_errors,
)
from broker_harness.logs import batch
from broker_harness.nodes import fetch_request
from broker_harness.raw_batches import altered

from orderwire.broker.coordination.layout import broker_path
from orderwire.broker.replication.settings import Mode
from orderwire.broker.wire.batch import read_header
from orderwire.broker.wire.records import read_records
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import (
    create_topics,
    delete_records,
    delete_topics,
    incremental_alter_configs,
    metadata,
    offset_commit,
    offset_fetch,
    produce,
)
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.server import service
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess

pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit and mount namespaces"),
]
FULL = ErrorCode.KAFKA_STORAGE_ERROR
VALUE = bytes(range(250)) * 200
every_mode = pytest.mark.parametrize("mode", Mode, ids=lambda mode: mode.value)


@contextmanager
def small_disk(link: Path):
    """Make `link` a directory on an 8 MiB tmpfs; yield the path for another program's file."""
    point = link.with_suffix(".mount")
    point.mkdir()
    script = 'mount -t tmpfs -o size=8m tmpfs "$0" && echo mounted && exec cat'
    if shutil.which("unshare") is None:
        pytest.skip("needs unshare")
    command = ["unshare", "-Urm", "sh", "-c", script, point]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("needs unprivileged user namespaces")
        root = Path(f"/proc/{holder.pid}/root{point}")
        (root / "data").mkdir()
        link.symlink_to(root / "data")
        yield root / "other"


def fill(path):
    with suppress(OSError), path.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))


def produce_request(topic, records, index=0):
    data = [produce.PartitionProduceData(index, records)]
    return produce.ProduceRequest(
        None, -1, 20_000, [produce.TopicProduceData(topic, partition_data=data)]
    )


class Client(RawClient):
    def create(self, topic, partitions=1, replicas=(), **config):
        configs = [
            create_topics.CreatableTopicConfig(key.replace("_", "."), str(value))
            for key, value in config.items()
        ]
        assignments = [create_topics.CreatableReplicaAssignment(0, replicas)] if replicas else []
        count = -1 if replicas else partitions
        asked = [create_topics.CreatableTopic(topic, count, -1, assignments, configs)]
        request = create_topics.CreateTopicsRequest(asked, 20_000)
        return self.call_api(ApiKey.CREATE_TOPICS, 7, request).topics[0].error_code

    def write(self, topic, value=VALUE, index=0):
        request = produce_request(topic, batch(value, at_ms=int(time.time() * 1000)), index)
        return self.call_api(ApiKey.PRODUCE, 9, request).responses[0].partition_responses[0]

    def write_until_full(self, topic):
        count = 0
        while (response := self.write(topic)).error_code != FULL:
            count += not response.error_code
        assert "disk is full" in response.error_message or "No space" in response.error_message
        return count

    def fetch(self, topic, places):
        response = self.call_with_retries(
            ApiKey.FETCH, 10, fetch_request(topic, places), fetch_errors
        )
        return [part.records for part in response.responses[0].partitions]

    def read(self, topic):
        values = []
        while records := self.fetch(topic, [(0, len(values))])[0]:
            values += [record.value for record in read_records(records)]
        return values

    def delete_topic(self, topic):
        request = delete_topics.DeleteTopicsRequest(topic_names=[topic], timeout_ms=20_000)
        return self.call_api(ApiKey.DELETE_TOPICS, 5, request).responses[0].error_code

    def delete_records(self, topic):
        asked = delete_records.DeleteRecordsTopic(
            topic, [delete_records.DeleteRecordsPartition(0, -1)]
        )
        request = delete_records.DeleteRecordsRequest([asked], 20_000)
        return self.call_api(ApiKey.DELETE_RECORDS, 2, request).topics[0].partitions[0].error_code

    def shorten_retention(self, topic):
        api = incremental_alter_configs
        asked = api.AlterConfigsResource(2, topic, [api.AlterableConfig("retention.ms", 0, "1")])
        request = api.IncrementalAlterConfigsRequest([asked])
        return self.call_api(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, request).responses[0].error_code

    def commit(self, topic, metadata):
        asked = [offset_commit.OffsetCommitRequestPartition(0, 0, -1, metadata)]
        request = offset_commit.OffsetCommitRequest(
            "g", topics=[offset_commit.OffsetCommitRequestTopic(topic, asked)]
        )
        return self.call_api(ApiKey.OFFSET_COMMIT, 7, request).topics[0].partitions[0].error_code


def leader_of(cluster, topic):
    """Write one record; return the number of a broker that accepted it."""
    for _ in range(300):
        for number, broker in enumerate(cluster.brokers):
            with Client(broker.address) as client:
                if client.write(topic).error_code == 0:
                    return number
    pytest.fail(f"no broker accepts writes to {topic}")


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("free", "keeps_reserve"),
    [
        (Client.shorten_retention, True),
        (Client.delete_topic, True),
        (Client.delete_records, True),
        (Client.delete_topic, False),
        (Client.shorten_retention, False),
    ],
)
def test_a_full_broker_serves_reads_restarts_and_frees_space(tmp_path, free, keeps_reserve):
    data = tmp_path / "data"
    with small_disk(data) as other:
        with BrokerProcess.start(data, tied=True) as broker, Client(broker.address) as client:
            client.create("t", segment_bytes=1 << 30 if keeps_reserve else 1_500_000)
            count = client.write_until_full("t")
            assert count > 100
            fill(other)
            assert client.create("more") == FULL
            assert broker.stop() == 0
        if not keeps_reserve:
            (data / "reserve").unlink()
        fill(other)
        with BrokerProcess.start(data, tied=True) as broker, Client(broker.address) as client:
            fill(other)
            assert client.read("t") == [VALUE] * count
            assert free(client, "t") == 0
            until(lambda: client.write("more").error_code == 0, "no space was freed")
        assert "disk is full" in broker.log.read_text()


@pytest.mark.needs("root")
@pytest.mark.parametrize("flush", ["group", "none"])
def test_offset_commits_outlast_the_reserve(tmp_path, flush):
    data = tmp_path / "data"
    with small_disk(data) as other:
        with BrokerProcess.start(data, f"--flush={flush}", tied=True) as broker:
            with Client(broker.address) as client:
                client.write("t")
            fill(other)
            acknowledged = []
            while len(acknowledged) < 300:
                with Client(broker.address) as client, suppress(EOFError, ConnectionResetError):
                    metadata = f"{len(acknowledged):4000}"
                    assert client.commit("t", metadata) == 0
                    acknowledged.append(metadata)
            broker.kill()
        with BrokerProcess.start(data, tied=True) as broker, Client(broker.address) as client:
            asked = offset_fetch.OffsetFetchRequest("g", None)
            found = client.call_with_retries(ApiKey.OFFSET_FETCH, 5, asked, group_errors)
            assert found.error_code == 0
            assert found.topics[0].partitions[0].metadata == acknowledged[-1]


@pytest.mark.needs("root")
@every_mode
def test_a_cluster_survives_full_disks(tmp_path, mode):
    with ExitStack() as stack:
        others = [stack.enter_context(small_disk(tmp_path / f"broker-{n}")) for n in range(3)]
        cluster = stack.enter_context(
            ClusterProcess.start(tmp_path, "--preferred-after-s=0", mode=mode)
        )
        clients = [stack.enter_context(Client(broker.address)) for broker in cluster.brokers]

        def wait_for_full_isr(topic="t"):
            until(lambda: in_sync(cluster.bootstrap, topic) == [0, 1, 2], "a replica is missing")

        def let_the_follower_lag(topic):
            """Return how many records were acknowledged at least."""
            for _ in range(70):
                until(lambda: client.write(topic).error_code == 0, "the write was refused")
            wait_for_full_isr(topic)
            fill(others[follower])
            until(
                lambda: (
                    client.write(topic).error_code == 0
                    and follower not in in_sync(cluster.bootstrap, topic)
                ),
                "the full replica stayed in the ISR",
            )
            return 71

        clients[0].create("t", orderwire_round_timeout_ms=500)
        leader = leader_of(cluster, "t")
        client, follower = clients[leader], (leader + 1) % 3
        ahead = [leader, (leader + 2) % 3]
        wait_for_full_isr()
        check_validation(client)

        # Writes continue without a full replica, which frees space when records are deleted.
        let_the_follower_lag("t")
        until(lambda: client.delete_records("t") == 0, "DeleteRecords failed")
        wait_for_full_isr()
        others[follower].unlink()

        settings = {"replicas": [*ahead, follower], "orderwire_round_timeout_ms": 500}
        until(lambda: client.create("u", **settings) == 0, "the topic was not created")
        count = let_the_follower_lag("u") + client.write_until_full("u")

        # With every disk full, each broker restarts. The lagging replica stays out of the ISR,
        # and reads and deletion still work.
        for number, other in enumerate(others):
            assert cluster.brokers[number].is_running
            cluster.brokers[number].kill()
            fill(other)
            cluster.restart(number)
        until(lambda: in_sync(cluster.bootstrap, "u") == sorted(ahead), "the ISR has changed")
        client = stack.enter_context(Client(cluster.brokers[leader].address))
        until(lambda: client.read("u").count(VALUE) >= count, "acknowledged records are missing")
        assert client.delete_topic("u") == 0
        leader_of(cluster, "t")
        wait_for_full_isr()
        assert cluster.stop() == [0, 0, 0]
        assert not any("Traceback" in broker.log.read_text() for broker in cluster.brokers)


@pytest.mark.needs("root")
@every_mode
def test_a_replica_whose_write_fails_goes_offline_and_catches_up(tmp_path, mode):
    def scenario(servers, others):
        def replicas():
            return [server.broker.partition("t", 0) for server in servers]

        def is_converged():
            found = replicas()
            return all(found) and all(
                len(each.replica.view.isr) == 3
                and each.high_watermark == found[0].log.end_offset > 0
                for each in found
            )

        with Client("{}:{}".format(*servers[0].address)) as client:
            assert client.create("t", orderwire_mode=mode.value) == 0
            until(lambda: all(replicas()), "a replica was not opened")
        until(lambda: replicas()[0].replica.view.original is not None, "no leader was elected")
        leader = replicas()[0].replica.view.original
        full = (leader + 1) % 3
        with Client("{}:{}".format(*servers[leader].address)) as client:
            until(lambda: client.write("t").error_code == 0, "the write was refused")
            until(is_converged, "the replicas differ")
            check_validation(client)
            fill(others[full])
            for _ in range(2):  # each is larger than the reserve
                assert client.write("t", VALUE * 12).error_code == 0
            assert replicas()[full] is None
            others[full].unlink()
            until(is_converged, "the replica did not catch up")
        assert not any(server.failed.done() for server in servers)

    async def run(others):
        async with crude_cluster(tmp_path, joining=RealJoining) as servers:
            await asyncio.to_thread(scenario, servers, others)

    with ExitStack() as stack:
        asyncio.run(run([stack.enter_context(small_disk(tmp_path / str(n))) for n in range(3)]))
        logs = {next((tmp_path / str(n)).glob("topics/*/0/*.log")).read_bytes() for n in range(3)}
        assert len(logs) == 1


@pytest.mark.needs("root")
def test_a_member_saves_its_metadata_on_a_full_disk(tmp_path):
    data = tmp_path / "broker-0"
    with (
        small_disk(data) as other,
        ClusterProcess.start(tmp_path, replicas=1) as cluster,
        Client(cluster.brokers[0].address) as client,
    ):
        assert client.create("t") == 0
        fill(other)
        assert client.shorten_retention("t") == 0
        assert '"retention.ms":"1"' in (data / "cluster.json").read_text()


@pytest.mark.needs("root")
def test_a_member_that_starts_on_a_full_disk_never_reports_it_as_good(tmp_path):
    async def registration():
        async with ZookeeperClient(cluster.zookeeper) as client:
            znode = await client.get(broker_path(0))
            return json.loads(znode.data)["disk"], znode.version

    with (
        small_disk(tmp_path / "broker-0") as other,
        ClusterProcess.start(tmp_path, replicas=1) as cluster,
    ):
        cluster.brokers[0].kill()
        fill(other)
        cluster.restart(0)
        assert asyncio.run(registration()) == ("full", 0)
        other.unlink()
        until(lambda: asyncio.run(registration())[0] == "ok", "the disk is still reported as full")


def check_validation(client):
    """Pipelined requests are appended together, but only the invalid ones are refused."""
    now_ms = int(time.time() * 1000)
    good = altered(batch(at_ms=now_ms), max_timestamp=-1)
    sent = [good, good, batch(at_ms=now_ms * 1000), good, altered(good, attributes=1), good]
    client.send(b"".join(client.frame(ApiKey.PRODUCE, 9, produce_request("t", b)) for b in sent))
    errors = [produce_errors(client.response(ApiKey.PRODUCE, 9))[0] for _ in sent]
    assert errors == [0, 0, ErrorCode.INVALID_TIMESTAMP, 0, ErrorCode.INVALID_RECORD, 0]
    assert read_header(client.fetch("t", [(0, 1)])[0]).max_timestamp == now_ms


def start_limited(data, monkeypatch, soft, hard, *options):
    python = data.with_name("python")
    python.write_text(
        f'#!/bin/sh\nulimit -Sn {soft}; ulimit -Hn {hard}; exec "{sys.executable}" "$@"'
    )
    python.chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setattr(
            "orderwire.server.broker.ORDERWIRE", (os.fspath(python), *service.ORDERWIRE[1:])
        )
        return BrokerProcess.start(data, *options, tied=True)


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_partitions_segments_and_clients_beyond_the_descriptor_limit(tmp_path, monkeypatch, loop):
    options = (tmp_path / "data", monkeypatch, 64, 96, f"--loop={loop}")
    with start_limited(*options) as broker, Client(broker.address) as client, ExitStack() as stack:
        assert resource.prlimit(broker.pid, resource.RLIMIT_NOFILE) == (96, 96)
        client.write("t")
        check_validation(client)
        crowd = [stack.enter_context(Client(broker.address)) for _ in range(120)]
        assert client.create("wide", 110) == client.create("long", segment_bytes=1024) == 0
        for index in range(110):
            assert client.write("wide", index=index).error_code == 0
            assert client.write("long", bytes(900)).error_code == 0
        assert crowd[-1].is_closed()
        broker.kill()
    with start_limited(*options) as broker, Client(broker.address) as client:
        client.call_with_retries(
            ApiKey.METADATA, 9, metadata.MetadataRequest(None), metadata_errors
        )
        assert client.read("long") == [bytes(900)] * 110
        wide = client.fetch("wide", [(index, 0) for index in range(110)])
        assert [next(read_records(records)).value for records in wide] == [VALUE] * 110
        assert client.delete_records("long") == client.delete_topic("wide") == 0
        assert broker.stop() == 0
    assert "ulimit -Hn" in broker.log.read_text()
