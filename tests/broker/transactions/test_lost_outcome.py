"""Whichever records the coordinator loses, a transaction keeps one outcome or is in doubt."""

from copy import deepcopy

import pytest
from broker_harness.lost_markers import damage, stored_batches
from broker_harness.nodes import Node, decode, fetch_request
from msgspec.structs import replace

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.broker.replies import Reply
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.transactions.doubts import Doubt, read_doubts, write_doubts
from orderwire.broker.transactions.markers import MarkerWriter
from orderwire.broker.wire.batch import TRANSACTIONAL
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import add_partitions_to_txn as adding
from orderwire.kafka.generated import offset_fetch, produce
from orderwire.kafka.generated import txn_offset_commit as pending
from orderwire.kafka.generated.add_offsets_to_txn import AddOffsetsToTxnRequest
from orderwire.kafka.generated.end_txn import EndTxnRequest
from orderwire.kafka.generated.init_producer_id import InitProducerIdRequest

STATE = "__transaction_state"


class Line(Node):
    """A standalone broker whose clock stands still, and one producer of the topic t."""

    def __init__(self, version=1, files=None, logs=None):
        super().__init__(BrokerSettings(), files, logs)
        self.version, self.sequences, self.offsets = version, {}, {}
        if files is None:
            self.create("t", 3)
            found = self.call_api(ApiKey.INIT_PRODUCER_ID, 4, InitProducerIdRequest("x", 10_000))
            self.producer = found.producer_id, found.producer_epoch
        self.settle()

    def settle(self):
        for _ in range(12):
            self.advance(0)
            self.commit()

    def call_api(self, key, version, body):
        token, done = self.send(key, version, body)
        self.settle()
        return decode(key, version, done if isinstance(done, Reply) else self.late.pop(token))

    def log(self, index):
        return self.broker.partition("t", index).log

    def add(self, *indexes):
        topics = [adding.AddPartitionsToTxnTopic("t", list(indexes))]
        request = adding.AddPartitionsToTxnRequest("x", *self.producer, topics)
        self.call_api(ApiKey.ADD_PARTITIONS_TO_TXN, 3, request)

    def write(self, *indexes):
        """Write to these partitions, and remember the offsets."""
        self.offsets = {}
        if self.version == 1:
            self.add(*indexes)
        for index in indexes:
            key = self.producer, index
            self.sequences[key] = self.sequences.get(key, -1) + 1
            batch = build_batch(
                [KafkaRecord(b"v", timestamp=self.now // NS_PER_MS)],
                attributes=TRANSACTIONAL,
                producer_id=self.producer[0],
                producer_epoch=self.producer[1],
                base_sequence=self.sequences[key],
            )
            data = produce.TopicProduceData("t", b"", [produce.PartitionProduceData(index, batch)])
            request = produce.ProduceRequest("x", -1, 1_000, [data])
            found = self.call_api(ApiKey.PRODUCE, 9 if self.version == 1 else 12, request)
            self.offsets[index] = found.responses[0].partition_responses[0].base_offset
            assert self.offsets[index] >= 0

    def end(self, commit, reaching=None):
        """End the transaction. With `reaching`, the markers of other partitions are not sent."""
        request = EndTxnRequest("x", *self.producer, commit)
        version, send = 3 if self.version == 1 else 5, MarkerWriter.send
        if reaching is None:
            found = self.call_api(ApiKey.END_TXN, version, request)
            if self.version == 2:
                self.producer = found.producer_id, found.producer_epoch
            return

        def send_some(markers, marker, name, index, *more):
            if name != "t" or index in reaching:
                send(markers, marker, name, index, *more)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MarkerWriter, "send", send_some)
            self.send(ApiKey.END_TXN, version, request)
            self.settle()

    def restarted(self, lost_records=0):
        """Return the broker after a restart without both copies of the last state records."""
        self.broker.partition(STATE, 0).log.close()
        logs = deepcopy(self.logs)
        storage = logs[self.broker.topics.get(STATE).topic_id, 0]
        for batch in stored_batches(storage)[::-1][: 2 * lost_records]:
            damage(storage, batch, 500)
        after = Line(self.version, deepcopy(self.files), logs)
        after.offsets = self.offsets
        return after

    def outcomes(self):
        """Return what a read_committed consumer gets in each partition of the last transaction."""
        return [self._outcome(index, offset) for index, offset in self.offsets.items()]

    def _outcome(self, index, offset):
        request = replace(fetch_request("t", [(index, offset)]), isolation_level=1)
        found = self.call_api(ApiKey.FETCH, 12, request).responses[0].partitions[0]
        if found.error_code:
            return ErrorCode(found.error_code).name
        assert found.last_stable_offset == found.high_watermark
        return (
            "aborted" if self.log(index).aborted_transactions(offset, offset + 1) else "committed"
        )


def after_a_commit(version, earlier):
    line = Line(version)
    line.write(*earlier)
    line.end(commit=True)
    return line


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("earlier", [(0,), (1,), (2,), (0, 1)], ids=str)
@pytest.mark.parametrize("commit", [True, False, None], ids=["commit", "abort", "undecided"])
def test_no_loss_splits_a_transaction_or_invents_a_commit(version, earlier, commit):
    line = after_a_commit(version, earlier)
    line.write(0, 1)
    if commit is not None:
        line.end(commit, reaching=[0])
    right = "committed" if commit else "aborted"
    for lost in range(1, 9):
        outcomes = set(line.restarted(lost).outcomes())
        if lost == 1 or (version == 2 and commit is not None):
            assert outcomes == {right}, lost
        else:
            assert outcomes <= {right, "CORRUPT_MESSAGE"}, lost


@pytest.mark.parametrize(("step_s", "outcome"), [(0, "aborted"), (3_600, "CORRUPT_MESSAGE")])
def test_the_marker_of_an_earlier_transaction_commits_nothing(step_s, outcome):
    """The clock may go back. The producer has added partition 0 again, but not written to it."""
    line = Line()
    line.now += step_s * NS_PER_S
    line.write(0)
    line.end(commit=True)
    line.now -= step_s * NS_PER_S
    line.write(1)
    line.add(0)
    line.call_api(ApiKey.INIT_PRODUCER_ID, 4, InitProducerIdRequest("other", 10_000))
    assert line.restarted(1).outcomes() == [outcome]


def test_a_groups_offsets_are_not_committed_without_the_records():
    line = Line()
    line.write(0)
    line.call_api(ApiKey.ADD_OFFSETS_TO_TXN, 3, AddOffsetsToTxnRequest("x", *line.producer, "g"))
    topics = [
        pending.TxnOffsetCommitRequestTopic(
            "t", partitions=[pending.TxnOffsetCommitRequestPartition(0, 7)]
        )
    ]
    request = pending.TxnOffsetCommitRequest("x", "g", *line.producer, topics=topics)
    assert (
        not line.call_api(ApiKey.TXN_OFFSET_COMMIT, 3, request).topics[0].partitions[0].error_code
    )
    line.end(commit=True, reaching=[])
    request = offset_fetch.OffsetFetchRequest("g", [offset_fetch.OffsetFetchRequestTopic("t", [0])])
    for lost, outcome, offset in [(0, "committed", 7), (1, "aborted", -1)]:
        after = line.restarted(lost)
        found = after.call_api(ApiKey.OFFSET_FETCH, 7, request).topics[0].partitions[0]
        assert (after.outcomes(), found.committed_offset) == ([outcome], offset)


@pytest.mark.parametrize("commit", [True, False])
def test_a_transaction_stays_in_doubt_until_one_of_its_partitions_has_a_decision(commit):
    line = Line()
    line.write(0, 1, 2)
    line.end(commit=True, reaching=[0])
    held = line.restarted(2)
    assert "--commit t-1:0 or --abort t-1:0" in "".join(held.broker.warnings.pending.values())
    for _ in range(2):
        held.advance(3_600 * NS_PER_S)
        assert held.outcomes() == ["committed", "CORRUPT_MESSAGE", "CORRUPT_MESSAGE"]
        held = held.restarted()
    assert read_doubts(held.log(2).storage) == [Doubt(line.producer[0], 0, 1)]
    write_doubts(held.log(2).storage, [Doubt(line.producer[0], 0, 1, commit)])
    decided = held.restarted()
    assert decided.outcomes()[1:] == ["committed" if commit else "aborted"] * 2
    assert not read_doubts(decided.log(1).storage)


def test_the_first_format_of_the_file_is_read():
    storage = Line().log(0).storage
    storage.replace_file("in-doubt", bytes.fromhex("984a7c3092019294071e23c094082829c3"))
    assert read_doubts(storage) == [Doubt(7, 30, 35), Doubt(8, 40, 41, True)]
