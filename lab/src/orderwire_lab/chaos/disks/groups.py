"""The consumer groups of one disk fault: their commits, and the check of their offsets."""

from collections.abc import Iterator
from itertools import count
from random import Random

from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated import offset_commit, offset_fetch, txn_offset_commit
from orderwire.kafka.generated.add_offsets_to_txn import AddOffsetsToTxnRequest
from orderwire.kafka.generated.end_txn import EndTxnRequest
from orderwire.kafka.generated.init_producer_id import InitProducerIdRequest
from orderwire_lab.chaos.disks.checker import ObservedGroup, check_group
from orderwire_lab.chaos.disks.coordinator import CoordinatorError, CoordinatorProbe
from orderwire_lab.chaos.disks.files import Damage

_GROUPS = 5
_TRANSACTIONAL_SHARE = 0.3
_TRANSACTION_TIMEOUT_MS = 600_000
_LONG_ID = "f" * 30_000 + "{}"
_COMMITS_PER_FILL = 8


class CommittingGroups:
    """Groups that commit offsets of a topic's partition 0. Every method raises ChaosFailed.

    The metadata of each commit is a name in angle brackets, which identifies it in the files.
    """

    def __init__(
        self, coordinator: CoordinatorProbe, transactions: CoordinatorProbe, topic: str, rng: Random
    ) -> None:
        self.refusals = 0
        self._coordinator = coordinator
        self._transactions = transactions
        self._topic = topic
        self._rng = rng
        self._offsets = count(1)
        self._commits: dict[str, list[int]] = {}
        """The acknowledged offsets of each group, without those of aborted transactions."""
        self._transactional: set[int] = set()
        self._destroyed: set[int] = set()
        for group in coordinator.ids(f"<{topic}.group-{{}}>", _GROUPS):
            self._commits[group] = []
            self._commit(group)

    def commit_some(self) -> None:
        """Let two groups commit, sometimes in a transaction that commits or aborts."""
        for group in self._rng.sample(list(self._commits), 2):
            if self._rng.random() < _TRANSACTIONAL_SHARE:
                self._transact(group, commit=self._rng.random() < 0.5)
            else:
                self._commit(group)

    def trim(self) -> None:
        """Commit for another group, until only a snapshot holds the earlier commits."""
        (group,) = self._coordinator.ids(_LONG_ID, 1)
        requests = [self._commit_request(group, 0, "")] * _COMMITS_PER_FILL
        self._coordinator.trim(lambda: self._coordinator.ask_all(ApiKey.OFFSET_COMMIT, 7, requests))

    def damaged(self, damage: Damage) -> None:
        """Note the commits that the files no longer hold."""
        for offsets in self._commits.values():
            for offset in offsets:
                name = self._name(offset)
                # A transaction writes its offset twice, and the first time it is only pending.
                is_partial = offset in self._transactional and name in damage.destroyed_names
                if is_partial or name not in damage.intact_names:
                    self._destroyed.add(offset)

    def check(self, *, is_repaired: bool) -> Iterator[tuple[str, str]]:
        """Yield the rule and a description of each violation."""
        for group, commits in self._commits.items():
            intact = set(commits) - self._destroyed
            seen = ObservedGroup(commits, intact, self._fetch(group), is_repaired)
            self.refusals += seen.fetched is None
            for rule, text in check_group(seen):
                yield rule, f"group {group} {text}"

    def _fetch(self, group: str) -> int | None:
        topics = [offset_fetch.OffsetFetchRequestTopic(self._topic, [0])]
        request = offset_fetch.OffsetFetchRequest(group, topics, require_stable=True)
        try:
            response = self._coordinator.ask(ApiKey.OFFSET_FETCH, 7, request)
        except CoordinatorError:
            return None
        return int(response.topics[0].partitions[0].committed_offset)

    def _name(self, offset: int) -> str:
        return f"{self._topic}.offset-{offset}"

    def _commit_request(
        self, group: str, offset: int, metadata: str
    ) -> offset_commit.OffsetCommitRequest:
        partition = offset_commit.OffsetCommitRequestPartition(0, offset, -1, metadata)
        topic = offset_commit.OffsetCommitRequestTopic(self._topic, [partition])
        return offset_commit.OffsetCommitRequest(group, topics=[topic])

    def _commit(self, group: str) -> None:
        offset = next(self._offsets)
        request = self._commit_request(group, offset, f"<{self._name(offset)}>")
        self._coordinator.ask(ApiKey.OFFSET_COMMIT, 7, request)
        self._commits[group].append(offset)

    def _transact(self, group: str, *, commit: bool) -> None:
        ask, offset = self._transactions.ask, next(self._offsets)
        (name,) = self._transactions.ids(f"{self._name(offset)}.{{}}", 1)
        begun = ask(
            ApiKey.INIT_PRODUCER_ID, 1, InitProducerIdRequest(name, _TRANSACTION_TIMEOUT_MS)
        )
        producer = begun.producer_id, begun.producer_epoch
        ask(ApiKey.ADD_OFFSETS_TO_TXN, 1, AddOffsetsToTxnRequest(name, *producer, group))
        metadata = f"<{self._name(offset)}>"
        partition = txn_offset_commit.TxnOffsetCommitRequestPartition(0, offset, -1, metadata)
        topic = txn_offset_commit.TxnOffsetCommitRequestTopic(self._topic, [partition])
        request = txn_offset_commit.TxnOffsetCommitRequest(name, group, *producer, topics=[topic])
        self._coordinator.ask(ApiKey.TXN_OFFSET_COMMIT, 2, request)
        ask(ApiKey.END_TXN, 1, EndTxnRequest(name, *producer, commit))
        self._fetch(group)  # It waits for the marker.
        if commit:
            self._commits[group].append(offset)
            self._transactional.add(offset)
