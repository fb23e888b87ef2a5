"""What other brokers' users reported, tried on ours.

Here: nats-server #3402, #4174, redpanda #3039 and #3038, librdkafka #4953, pulsar
#23011.  Elsewhere:

- nats-server #7564, kafka #8812: power failures of `properties/test_replication_*.py`;
- redpanda #22670: `test_an_expired_producer_may_continue` of the log and of lanes;
- aiokafka #1155: `test_aiokafka.py`;
- redpanda #31580, franz-go #885, kafka #12877, sarama #2076: `unit/broker/
  test_node_replicated.py`;
- kafka #129, #5654: members that rejoin, in `properties/test_replication_*.py`;
- kafka-python #1390, kafkajs #562, redpanda #8698, aiokafka #71, #911:
  `test_seals_are_skipped` of each client, and `pipeline/test_spark_connector.py`;
- librdkafka #4956: each client's module, with every codec, alone and in every mode;
- librdkafka #5158: `test_recreated_topic_is_another_one`, and at every replica in
  `test_topics_in_a_cluster.py`;
- nats-server #7549, nats-server #5412, #6600: `test_damage_and_power_cuts.py`.

https://github.com/nats-io/nats-server/issues/3402
https://github.com/nats-io/nats-server/issues/4174
https://github.com/redpanda-data/redpanda/issues/3039
https://github.com/redpanda-data/redpanda/issues/3038
https://github.com/confluentinc/librdkafka/issues/4953
https://github.com/apache/pulsar/issues/23011
https://github.com/nats-io/nats-server/issues/7564
https://github.com/apache/kafka/issues/8812
https://github.com/redpanda-data/redpanda/issues/22670
https://github.com/aio-libs/aiokafka/issues/1155
https://github.com/redpanda-data/redpanda/issues/31580
https://github.com/twmb/franz-go/issues/885
https://github.com/apache/kafka/issues/12877
https://github.com/IBM/sarama/issues/2076
https://github.com/apache/kafka/issues/129
https://github.com/apache/kafka/issues/5654
https://github.com/dpkp/kafka-python/issues/1390
https://github.com/tulios/kafkajs/issues/562
https://github.com/redpanda-data/redpanda/issues/8698
https://github.com/aio-libs/aiokafka/issues/71
https://github.com/aio-libs/aiokafka/issues/911
https://github.com/confluentinc/librdkafka/issues/4956
https://github.com/confluentinc/librdkafka/issues/5158
https://github.com/nats-io/nats-server/issues/7549
https://github.com/nats-io/nats-server/issues/5412
https://github.com/nats-io/nats-server/issues/6600
"""

import time
from pathlib import Path

import pytest
from broker_harness.chaos_process import run_chaos
from broker_harness.cluster_client import make_topic
from broker_harness.kafka_raw import RawClient
from confluent_kafka.admin import AdminClient
from polling import DEADLINE_S
from sweeps import swept

from orderwire.audit.replicated.audit import HistoryReport, audit_table
from orderwire.audit.replicated.history import table_of
from orderwire.audit.verdict import Verdict
from orderwire.broker.replication.settings import Mode
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    TopicProduceData,
)
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.faults import FAULTS, TOPIC
from orderwire_lab.chaos.rounds import ChaosSettings
from orderwire_lab.chaos.run import ChaosResult

pytestmark = pytest.mark.network
EVERY_MODE = pytest.mark.parametrize("mode", list(Mode), ids=lambda mode: mode.value)


def audited(folder: Path, settings: ChaosSettings) -> tuple[ChaosResult, HistoryReport]:
    result = run_chaos(settings, folder)
    told = {("chaos", TOPIC, each): events for each, events in result.histories.items()}
    return result, audit_table(table_of(told))


def expect_valid(result: ChaosResult, report: HistoryReport) -> None:
    broken = {check.id: check.examples for check in report.checks if check.violations}
    assert broken == {}
    assert result.odd == []
    assert list(result.violations) == []
    assert report.verdict is Verdict.VALID
    assert result.acknowledged > 100


QUICK = ("pause", "part-pair", "expire", "kill-original")


@EVERY_MODE
@pytest.mark.parametrize(
    ("seed", "rounds", "faults"),
    [(5, 3, QUICK), *swept((77, 2, (fault,)) for fault in FAULTS)],
    ids=lambda each: "+".join(each) if isinstance(each, tuple) else None,
)
def test_a_sample_of_faults_leaves_a_valid_history(
    tmp_path: Path, mode: Mode, seed: int, rounds: int, faults: tuple[str, ...]
) -> None:
    settings = ChaosSettings(mode=mode, seed=seed, rounds=rounds, faults=faults)
    expect_valid(*audited(tmp_path, settings))


@pytest.mark.parametrize("rounds", [3, 10])
@EVERY_MODE
def test_1_and_2_and_7_leaders_killed_under_load_lose_and_repeat_nothing(
    tmp_path: Path, mode: Mode, rounds: int
) -> None:
    """nats-server #3402 and #4174, librdkafka #4953.

    https://github.com/nats-io/nats-server/issues/3402
    https://github.com/nats-io/nats-server/issues/4174
    https://github.com/confluentinc/librdkafka/issues/4953
    """
    settings = ChaosSettings(mode=mode, seed=2, rounds=rounds, faults=("kill-original",))
    expect_valid(*audited(tmp_path, settings))


@EVERY_MODE
def test_15_a_leader_that_was_frozen_past_its_session_changes_nothing(
    tmp_path: Path, mode: Mode
) -> None:
    """pulsar #23011.

    https://github.com/apache/pulsar/issues/23011
    """
    settings = ChaosSettings(mode=mode, seed=3, rounds=6, faults=("freeze", "isolate", "expire"))
    expect_valid(*audited(tmp_path, settings))


def five_in_flight(address: str, sent_ms: int) -> list[PartitionProduceResponse]:
    """Send five batches of an idempotent producer at once, always the same ones."""
    with RawClient(address) as client:
        for sequence in range(5):
            records = build_batch(
                [KafkaRecord(b"%d" % sequence, timestamp=sent_ms)],
                producer_id=1 << 40,
                producer_epoch=0,
                base_sequence=sequence,
            )
            data = [TopicProduceData("t", partition_data=[PartitionProduceData(0, records)])]
            request = ProduceRequest(None, -1, 5_000, data)
            client.send(client.frame(ApiKey.PRODUCE, 9, request))
        return [
            client.response(ApiKey.PRODUCE, 9).responses[0].partition_responses[0] for _ in range(5)
        ]


@EVERY_MODE
def test_5_a_retried_batch_gets_its_first_offset(tmp_path: Path, mode: Mode) -> None:
    """redpanda #3039, #3038: five requests in flight, every answer lost, all of them sent again.

    https://github.com/redpanda-data/redpanda/issues/3039
    https://github.com/redpanda-data/redpanda/issues/3038
    """
    with ClusterProcess.start(tmp_path, mode=mode) as cluster:
        make_topic(cluster.bootstrap, "t")
        admin = AdminClient({"bootstrap.servers": cluster.bootstrap, "log_level": 0})
        answers: list[list[int]] = []
        sent_ms = time.time_ns() // 1_000_000  # of today: retention removes what is old
        until = time.monotonic() + DEADLINE_S
        while len(answers) < 2:
            leader = admin.list_topics("t", DEADLINE_S).topics["t"].partitions[0].leader
            parts = five_in_flight(cluster.brokers[leader].address, sent_ms)
            if [part.error_code for part in parts] == [0] * 5:
                answers.append([part.base_offset for part in parts])
            else:  # another is original by now
                assert time.monotonic() < until, parts
        assert answers[0] == answers[1] == list(range(answers[0][0], answers[0][0] + 5))
