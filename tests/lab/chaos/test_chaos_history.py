"""What clients heard and brokers left becomes a history that means what happened."""

from pathlib import Path

import pytest

from orderwire.audit.replicated.history import PartitionEvents
from orderwire.audit.replicated.invariants import (
    CommitEvent,
    ElectionEvent,
    Event,
    Missing,
    by_invariant,
    judge,
)
from orderwire.audit.replicated.merge import Noted
from orderwire.broker.wire.batch import place
from orderwire.broker.wire.records import KafkaRecord, build_batch
from orderwire.demo.evidence import find, partition_folder
from orderwire.demo.history import BrokerLife, Moved, ProducedMessage, histories
from orderwire.trace.kafka_batches import batches_of
from orderwire_lab.chaos.status import is_healthy, is_quiescent

TOPIC_ID = "00" * 16


def broker_logs(folder: Path, batches: list[tuple[str, int]]) -> list[BrokerLife]:
    """Three brokers with these messages, each in a batch under its producer's epoch."""
    data = b""
    for offset, (name, epoch) in enumerate(batches):
        record = KafkaRecord(f"<{name}>".encode(), timestamp=1)
        batch = build_batch([record], producer_id=7, producer_epoch=epoch, base_sequence=offset)
        whole = bytearray(batch)
        place(whole, 0, len(whole) - 12, offset, 0)
        data += whole
    found = []
    for broker in range(3):
        where = partition_folder(folder / f"{broker}", TOPIC_ID, 0)
        where.mkdir(parents=True)
        (where / f"{0:020}.log").write_bytes(data)
        log = folder / f"{broker}.log"
        log.write_text("")
        found.append(BrokerLife(broker, folder / f"{broker}", log, {0: len(batches)}))
    return found


def broken(
    folder: Path, batches: list[tuple[str, int]], sent: list[ProducedMessage]
) -> dict[str, int]:
    read = tuple((offset, name) for offset, (name, _) in enumerate(batches))
    told = histories(
        "t",
        TOPIC_ID,
        1,
        broker_logs(folder, batches),
        {0: (0, 1, 2)},
        sent,
        [Moved("c", 0, 0, len(read), read)],
        [],
        acks_one_lost=False,
    )
    return by_invariant(judge(told[0]))


def completed_send(
    name: str, offset: int, *, error: str = "", partition: int = 0
) -> ProducedMessage:
    session = f"p0.1.{partition}.0"
    return ProducedMessage(
        name, partition, session, -1, 1.0, answered_s=2.0, offset=offset, error=error
    )


TIMED_OUT = completed_send("p0-9", -1, error="_MSG_TIMED_OUT", partition=1)
COPIED = [("p0-0", 0), ("p0-1", 0), ("p0-0", 1), ("p0-1", 1), ("p0-2", 1)]
"""What a client leaves that had no answer for two messages when another one's time was over."""


@pytest.mark.parametrize("acknowledged", [0, 2])
def test_duplicates_after_a_client_abandons_a_send_are_excused(
    tmp_path: Path, acknowledged: int
) -> None:
    sent = [
        completed_send("p0-0", acknowledged),
        completed_send("p0-1", acknowledged + 1),
        completed_send("p0-2", 4),
    ]
    assert broken(tmp_path, COPIED, [*sent, TIMED_OUT]) == {}


def test_duplicates_without_a_client_failure_are_violations(tmp_path: Path) -> None:
    sent = [completed_send("p0-0", 2), completed_send("p0-1", 3), completed_send("p0-2", 4)]
    assert broken(tmp_path, COPIED, sent) == {"I1": 2, "I5": 2}


def test_a_duplicate_in_the_same_producer_epoch_is_a_violation(tmp_path: Path) -> None:
    batches = [("p0-0", 0), ("p0-1", 0), ("p0-0", 0)]
    sent = [completed_send("p0-0", 2), completed_send("p0-1", 1)]
    assert broken(tmp_path, batches, [*sent, TIMED_OUT]) == {"I1": 1, "I5": 1}


def test_duplicates_out_of_order_are_violations(tmp_path: Path) -> None:
    batches = [("p0-0", 0), ("p0-1", 0), ("p0-1", 1), ("p0-0", 1)]
    sent = [completed_send("p0-0", 0), completed_send("p0-1", 1)]
    assert broken(tmp_path, batches, [*sent, TIMED_OUT]) == {"I9": 1}


@pytest.mark.parametrize(("again", "told"), [(True, {}), (False, {"I1": 1, "I5": 1})])
def test_a_message_marked_as_retried_may_appear_twice(
    tmp_path: Path, again: bool, told: dict[str, int]
) -> None:
    batches = [("p2-0", 0), ("p2-1", 0), ("p2-0", 0)]
    sent = [completed_send("p2-0", 2), completed_send("p2-1", 1)]
    sent[0].sent_again = again
    assert broken(tmp_path, batches, sent) == told


def test_a_cluster_with_orphans_in_flight_is_not_quiescent() -> None:
    place = {
        "topic": "chaos",
        "partition": 0,
        "epoch": 1,
        "original": 0,
        "isr": [0, 1, 2],
        "replicas": [2, 0, 1],
        "high_watermark": 5,
        "end_offset": 5,
    }
    status = {broker: place | {"orphans": 0} for broker in range(3)}
    assert is_quiescent(("chaos", 0), status)
    status[1] = place | {"orphans": 1}
    assert is_healthy(status)
    assert not is_quiescent(("chaos", 0), status)
    assert not is_healthy(status | {3: place}), "a removed replica is still open"


def test_a_producer_with_one_incarnation_needs_no_incarnation_number(tmp_path: Path) -> None:
    sent = [
        ProducedMessage(name, 0, "text", -1, 1.0, answered_s=2.0, offset=at)
        for at, name in enumerate(["p0-0", "p0-1"])
    ]
    assert broken(tmp_path, [("p0-0", 0), ("p0-1", 0)], sent) == {}


def test_the_history_that_brokers_wrote_agrees_with_their_files(tmp_path: Path) -> None:
    sent = [
        *(completed_send(name, at) for at, name in enumerate(["p0-0", "p0-1"])),
        completed_send("p0-2", 4),
        TIMED_OUT,
    ]
    read = tuple((offset, name) for offset, (name, _) in enumerate(COPIED))
    left = broker_logs(tmp_path, COPIED)
    data = next(partition_folder(left[0].folder, TOPIC_ID, 0).glob("*.log")).read_bytes()
    batches = tuple(batch for _, _, batch, _ in batches_of(data))
    written = {
        f"{broker}/a": [
            Noted(1, ElectionEvent(broker, broker)),
            Noted(2, CommitEvent(broker, 1, 0, 2, batches[:2])),
            Noted(3, CommitEvent(broker, 1, 2, 5, batches[2:])),
        ]
        for broker in range(3)
    }

    def of(parts: PartitionEvents | None) -> list[Event]:
        return histories(
            "t",
            TOPIC_ID,
            1,
            left,
            {0: (0, 1, 2)},
            sent,
            [Moved("c", 0, 0, len(read), read)],
            [],
            acks_one_lost=False,
            written=None if parts is None else {0: parts},
        )[0]

    assert judge(of(None)) == judge(of(PartitionEvents([], written, []))) == []
    shorter = {writer: noted[:2] for writer, noted in written.items()}
    found = of(PartitionEvents([], shorter, []))
    assert any(isinstance(event, Missing) for event in found) or by_invariant(judge(found))


def test_bracketed_text_in_a_payload_is_not_a_message_name(tmp_path: Path) -> None:
    value = b"In <module>, <expr> is read from <stdin>."
    batch = build_batch([KafkaRecord(value, key=b"<text-1-0>")], base_offset=0, leader_epoch=0)
    (tmp_path / f"{0:020}.log").write_bytes(batch)
    found = find(tmp_path, "text-1-")
    assert found.batches[0].messages == ("text-1-0",)
    assert found.messages == {"text-1-0"}
