"""The topic of one disk fault: its records before and after the fault, and their check."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random

from confluent_kafka.admin import NewTopic  # type: ignore[attr-defined]

from orderwire.demo.evidence import segments
from orderwire.trace.kafka_batches import records_of
from orderwire_lab.chaos.disks.checker import Observed, check
from orderwire_lab.chaos.disks.clients import BATCH_RECORDS, Clients
from orderwire_lab.chaos.disks.deployment import WAIT_SECONDS_MAX, DiskDeployment
from orderwire_lab.chaos.disks.transactions import TransactionalClients
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.status import HEAL_SECONDS_MAX
from orderwire_lab.chaos.waiting import attempts, block_until

RECORDS = 20
SMALL_SEGMENT_BYTES = 16_384
_COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
_GLANCE_S = 2.0


class DiskTopic:
    """Creates the topic. Call `close` at the end."""

    def __init__(
        self,
        deployment: DiskDeployment,
        name: str,
        assignment: list[list[int]],
        rng: Random,
        *,
        is_compacted: bool = False,
        transactional_ids: Sequence[str] = (),
        segment_bytes: int = SMALL_SEGMENT_BYTES,
    ) -> None:
        config = {"segment.bytes": str(segment_bytes), "unclean.leader.election.enable": "false"}
        if is_compacted:
            config |= _COMPACTED
        deployment.create(
            NewTopic(name, len(assignment), replica_assignment=assignment, config=config)
        )
        self.name = name
        bootstrap = deployment.processes.bootstrap
        self.clients = Clients(bootstrap, name, len(assignment), keyed=is_compacted)
        self.transactions = TransactionalClients(self.clients, transactional_ids, rng)
        self.lost_records = 0
        """The acknowledged records that were reported as lost at the last check."""
        self.refusals = 0
        """The checks at which the consumer stopped at a transaction in doubt."""
        self._deployment = deployment
        self._plain_records = BATCH_RECORDS if transactional_ids else RECORDS
        self._counts_before: list[int] = []

    def close(self) -> None:
        """Close the producers."""
        self.transactions.close()
        self.clients.close()

    def fill(self, writes: int) -> None:
        """Write the records before the fault. A segment ends only between two writes."""
        for _ in range(writes):
            self.transactions.step()
            if self.clients.write(self._plain_records):
                raise ChaosFailed(f"{self.name} did not acknowledge its records before the fault")
        if self.clients.keys:
            self.transactions.finish()  # The cleaner stops at an open transaction.
            folders = self._deployment.folders(self.name).values()
            if not block_until(lambda: all(map(self.absent_from, folders)), HEAL_SECONDS_MAX):
                raise ChaosFailed(f"{self.name} was not compacted within {HEAL_SECONDS_MAX:g} s")
        self._deployment.settle(self.name)
        self._counts_before = [len(records) for records in self.clients.acknowledged]

    def absent_from(self, folder: Path) -> set[int]:
        """Return the acknowledged offsets of partition 0 that a replica's files lack."""
        with self._deployment.frozen():
            files = [path.read_bytes() for path in segments(folder)]
        stored = {(offset, value) for data in files for offset, _, value, _ in records_of(data)}
        return {record[0] for record in self.clients.acknowledged[0] if record not in stored}

    def was_committed(self, offset: int) -> bool:
        """Whether the producer of this record has committed it, which an operator can find out."""
        value = dict(self.clients.acknowledged[0]).get(offset, b"")
        return bool(self.transactions.outcomes.get(value))

    def glance(self) -> Iterator[tuple[str, str]]:
        """Read briefly, before open transactions end. Only the records that arrive are checked."""
        reading = self.clients.read(0, _GLANCE_S, partial(self._after_loss, 0))
        served = {offset for offset, _ in reading.records}
        written = [each for each in self.clients.acknowledged[0] if each[0] in served]
        outcomes = self.transactions.outcomes
        yield from check(
            Observed(self.clients.sent, written, [], (), reading.records, [], outcomes)
        )
        yield from _read_errors(reading.errors)

    def check(self, destroyed: Collection[int], *, is_repaired: bool) -> Iterator[tuple[str, str]]:
        """Read every partition, and yield the rule and a description of each violation."""
        self.lost_records = 0
        for partition in range(len(self.clients.acknowledged)):
            for rule, text in self._check(partition, destroyed, is_repaired):
                yield rule, f"partition {partition}: {text}"

    def _check(
        self, partition: int, destroyed: Collection[int], is_repaired: bool
    ) -> Iterator[tuple[str, str]]:
        clients, count = self.clients, self._counts_before[partition]
        if is_repaired:
            reading = clients.read(partition, WAIT_SECONDS_MAX, lambda offset: offset)
            reported = partial(clients.skipped, partition)
        else:
            reading = clients.read(
                partition, WAIT_SECONDS_MAX, partial(self._after_loss, partition)
            )
            reported = partial(self._deployment.reported, self.name, partition)
        seen = Observed(
            sent=clients.sent,
            before=clients.acknowledged[partition][:count],
            after=clients.acknowledged[partition][count:],
            destroyed=destroyed,
            read=reading.records,
            reported=[],
            outcomes=self.transactions.outcomes,
            keys=clients.keys,
            refused_at=reading.refused_at,
            ends=reading.ends,
            is_repaired=is_repaired,
            transactions=self.transactions.requested,
        )
        for _ in attempts(WAIT_SECONDS_MAX):
            seen = seen._replace(reported=reported())
            if dict(check(seen)).keys() != {"silent-loss"}:
                break
        self.lost_records += sum(any(at in it for it in seen.reported) for at, _ in seen.before)
        self.refusals += reading.refused_at is not None
        yield from check(seen)
        yield from _read_errors(reading.errors)

    def _after_loss(self, partition: int, offset: int) -> int:
        lost = self._deployment.reported(self.name, partition)
        return max((each.stop for each in lost if offset in each), default=offset)


def _read_errors(errors: Iterable[str]) -> list[tuple[str, str]]:
    return [("read-error", error) for error in sorted(errors)]
