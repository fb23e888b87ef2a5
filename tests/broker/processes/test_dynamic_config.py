"""Broker settings, quotas and users are durable, and reach every broker of a cluster."""

import time

import pytest
from broker_harness.kafka_raw import RawClient
from confluent_kafka import KafkaError, Producer
from confluent_kafka.admin import (
    AdminClient,
    NewTopic,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)
from polling import DEADLINE_S

from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated import alter_client_quotas as quotas
from orderwire.kafka.generated import incremental_alter_configs as alter
from orderwire.kafka.generated.describe_client_quotas import DescribeClientQuotasRequest
from orderwire.kafka.generated.describe_configs import (
    DescribeConfigsRequest,
    DescribeConfigsResource,
)
from orderwire.server.broker import BrokerDidNotStart, BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess


def set_default(address, name, value):
    resource = alter.AlterConfigsResource(4, "", [alter.AlterableConfig(name, 0, value)])
    with RawClient(address) as raw:
        request = alter.IncrementalAlterConfigsRequest([resource])
        assert (
            raw.call_api(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, request).responses[0].error_code == 0
        )


def wait_for_setting(address, name, value):
    request = DescribeConfigsRequest([DescribeConfigsResource(2, "t", [name])])
    deadline = time.monotonic() + DEADLINE_S
    with RawClient(address) as raw:
        while [
            c.value for c in raw.call_api(ApiKey.DESCRIBE_CONFIGS, 4, request).results[0].configs
        ] != [value]:
            assert time.monotonic() < deadline


def test_cluster_defaults_apply_to_existing_topics_and_survive_restarts(tmp_path):
    with ClusterProcess.start(tmp_path) as cluster:
        admin = AdminClient({"bootstrap.servers": cluster.address, "log_level": 0})
        admin.create_topics([NewTopic("t", 1, 3)])["t"].result(DEADLINE_S)
        scram = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
        user = UserScramCredentialUpsertion("ann", scram, b"secret", b"salt")
        admin.alter_user_scram_credentials([user])["ann"].result(DEADLINE_S)
        assert list(admin.describe_user_scram_credentials().result(DEADLINE_S)) == ["ann"]
        clients = [RawClient(each.address) for each in cluster.brokers]
        for number, raw in enumerate(clients * 5):  # concurrent writes of one znode
            entity = [quotas.EntityData("user", f"u{number}")]
            entry = quotas.EntryData(entity, [quotas.OpData("producer_byte_rate", 1)])
            request = quotas.AlterClientQuotasRequest([entry])
            raw.send(raw.frame(ApiKey.ALTER_CLIENT_QUOTAS, 1, request))
        for raw in clients * 5:
            assert raw.response(ApiKey.ALTER_CLIENT_QUOTAS, 1).entries[0].error_code == 0
        for raw in clients:
            raw.close()
        cluster.brokers[2].stop()
        set_default(cluster.brokers[0].address, "min.insync.replicas", "3")
        wait_for_setting(cluster.brokers[1].address, "min.insync.replicas", "3")
        errors = []
        producer = Producer({"bootstrap.servers": cluster.address, "retries": 0, "log_level": 0})
        while KafkaError.NOT_ENOUGH_REPLICAS not in errors:
            producer.produce(
                "t", b"x", on_delivery=lambda error, _: errors.append(error and error.code())
            )
            assert producer.flush(DEADLINE_S) == 0
            assert None not in errors
        cluster.restart(2)
        wait_for_setting(cluster.brokers[2].address, "min.insync.replicas", "3")
        with RawClient(cluster.brokers[2].address) as raw:
            found = raw.call_api(ApiKey.DESCRIBE_CLIENT_QUOTAS, 1, DescribeClientQuotasRequest())
            loggers = DescribeConfigsRequest([DescribeConfigsResource(8, "2", None)])
            names = [
                one.name
                for one in raw.call_api(ApiKey.DESCRIBE_CONFIGS, 4, loggers).results[0].configs
            ]
        assert len(found.entries) == 15
        assert "orderwire.net.zookeeper.client" in names
        assert not any("kazoo" in name for name in names)  # its debug log contains passwords


def test_standalone_settings_and_users_survive_a_crash(tmp_path):
    data = tmp_path / "data"
    with BrokerProcess.start(data) as broker:
        admin = AdminClient({"bootstrap.servers": broker.address, "log_level": 0})
        admin.create_topics([NewTopic("t", 1)])["t"].result(DEADLINE_S)
        scram = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
        user = UserScramCredentialUpsertion("ann", scram, b"secret", b"salt")
        admin.alter_user_scram_credentials([user])["ann"].result(DEADLINE_S)
        set_default(broker.address, "log.retention.ms", "-1")
        broker.kill()
    with BrokerProcess.start(data) as broker:
        wait_for_setting(broker.address, "retention.ms", "-1")
    with BrokerProcess.start(data, "--sasl", "SCRAM-SHA-256") as broker:
        login = {
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": "ann",
            "sasl.password": "secret",
        }
        config = {"bootstrap.servers": broker.address, "security.protocol": "sasl_plaintext"}
        assert "t" in AdminClient(config | login).list_topics(timeout=DEADLINE_S).topics
    (data / "dynamic.json").write_text("{")  # starting with the default retention would lose data
    with pytest.raises(BrokerDidNotStart, match=r"dynamic\.json is corrupt") as refused:
        BrokerProcess.start(data)
    assert "Traceback" not in str(refused.value)
