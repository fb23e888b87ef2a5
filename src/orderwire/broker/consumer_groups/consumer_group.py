"""One group of the consumer protocol (KIP-848).

A change of members, subscriptions or topics raises the group epoch, and the next heartbeat computes
a target assignment. Each member then converges by itself: it revokes what is not in its target,
moves to the new epoch, and receives each further partition once no other member holds it.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from random import Random
from typing import TypeAlias

from msgspec.structs import replace

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.consumer_groups.assignors import ASSIGNORS, Pool
from orderwire.broker.consumer_groups.group_model import (
    CommittedOffset,
    ConsumerGroupRecord,
    ConsumerHeartbeat,
    ConsumerMember,
    ConsumerRemoved,
    GroupEffects,
    GroupSettings,
    GroupState,
    HeartbeatResult,
    PartitionId,
    Persist,
)
from orderwire.broker.metadata.topics import TopicStore
from orderwire.kafka.error_codes import ErrorCode

JOIN_EPOCH = 0
AWAY_EPOCH = -2
"""A static member leaves, and its partitions wait for its successor until the session ends."""
_WAITING_INTERVAL_NS = 250 * NS_PER_MS
"""The heartbeat interval of a member that waits for partitions."""
_SMALL_GROUP = 1_000
_PAUSE_PER_ITEM_NS = 20_000
"""A group with more than `_SMALL_GROUP` partitions and subscriptions pauses between assignments."""

Match: TypeAlias = Callable[[str], frozenset[str] | None]
"""Returns the topics that match a pattern for this client; None if they are not known yet."""


class ConsumerGroup:
    """The state machine of one group."""

    protocol_type = "consumer"

    def __init__(
        self,
        group_id: str,
        settings: GroupSettings,
        chance: Random,
        topics: TopicStore,
        now: Instant,
    ) -> None:
        self.group_id = group_id
        self.generation = 0
        """The group epoch."""
        self.assignment_epoch = 0
        self.members: dict[str, ConsumerMember] = {}
        self.pending: Mapping[str, Instant] = {}
        """Always empty: unlike a classic group, this one reserves no member ids."""
        self.offsets: dict[tuple[str, int], CommittedOffset] = {}
        self.since = now
        """When the epoch last rose."""
        self._settings = settings
        self._rng = chance
        self._topics = topics
        self._static: dict[str, str] = {}
        self._holders: Counter[PartitionId] = Counter()
        """Partitions that members own or are revoking."""
        self._session_ends: dict[str, Instant] = {}
        self._rebalance_ends: dict[str, Instant] = {}
        self._assigned_topics: dict[str, tuple[bytes, int]] | None = None
        """The topic ids and partition counts behind the targets; None after a replay."""
        self._topics_version = -1
        self._assign_after = Instant(0)

    @property
    def state(self) -> GroupState:
        """The state that ListGroups and ConsumerGroupDescribe report."""
        if not self.members:
            return GroupState.EMPTY
        if self.assignment_epoch < self.generation:
            return GroupState.ASSIGNING
        settled = all(map(self._is_reconciled, self.members.values()))
        return GroupState.STABLE if settled else GroupState.RECONCILING

    @property
    def assignor(self) -> str:
        """The assignor that most members ask for."""
        votes = Counter(member.assignor for member in self.members.values())
        return max(ASSIGNORS, key=votes.__getitem__)

    def subscribed_topics(self) -> set[str]:
        """Return the names that members subscribe to, directly or by pattern."""
        return set().union(*{member.subscription for member in self.members.values()})

    # -- requests ---------------------------------------------------------------------------

    def consumer_heartbeat(
        self, request: ConsumerHeartbeat, match: Match, now: Instant
    ) -> tuple[HeartbeatResult, GroupEffects]:
        """Let a member join, stay or leave, and move it towards its target assignment."""
        effects: GroupEffects = []
        refusal = self._refusal(request)
        if refusal is not None:
            return refusal, effects
        if request.epoch == JOIN_EPOCH:
            member_id = request.member_id or self._new_id(request.client_id)
            before = self._admit(member_id, request.instance_id, now, effects)
        else:
            before = self.members[request.member_id]
        if request.epoch < JOIN_EPOCH:
            if request.epoch == AWAY_EPOCH:
                self._put(replace(before, epoch=AWAY_EPOCH, revoking=frozenset()), now, effects)
            else:
                self._expel(before.member_id, now, effects)
            return HeartbeatResult(member_id=before.member_id, epoch=request.epoch), effects
        is_matched = self._subscribe(before, request, match, now, effects)
        self._assign(now, effects)
        joins = request.epoch == JOIN_EPOCH
        member = self._reconcile(before.member_id, request.owned, now, effects, stopped=joins)
        self._extend_session(member, now)
        interval_ns = self._settings.consumer_heartbeat_interval_ns
        if not (is_matched and self._is_reconciled(member)):
            interval_ns = min(interval_ns, _WAITING_INTERVAL_NS)
        is_current = (  # a client repeats all fields after it may have missed a response
            request.rebalance_timeout_ns is None
            and request.epoch == member.epoch
            and member.assigned == before.assigned
        )
        result = HeartbeatResult(
            member_id=member.member_id,
            epoch=member.epoch,
            interval_ns=interval_ns,
            assignment=None if is_current else member.assigned,
        )
        return result, effects

    def member_error(self, member_id: str, instance_id: str | None, generation: int) -> ErrorCode:
        """Return why this is not a member in this epoch, or NONE."""
        error = self._identity_error(member_id, instance_id)
        if error or generation == self.members[member_id].epoch:
            return error
        if self.members[member_id].classic is None:
            return ErrorCode.STALE_MEMBER_EPOCH
        return ErrorCode.ILLEGAL_GENERATION

    def commit_error(self, member_id: str, instance_id: str | None, generation: int) -> ErrorCode:
        """Return why this caller may not commit offsets, or NONE."""
        if generation < 0 and not self.members:
            return ErrorCode.NONE
        return self.member_error(member_id, instance_id, generation)

    def wake(self, now: Instant) -> GroupEffects:
        """Remove members whose session or rebalance timeout has passed."""
        effects: GroupEffects = []
        for deadlines in (self._session_ends, self._rebalance_ends):
            for member_id in [each for each, end in deadlines.items() if end <= now]:
                self._expel(member_id, now, effects)
        return effects

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return min((*self._session_ends.values(), *self._rebalance_ends.values()), default=None)

    def _identity_error(self, member_id: str, instance_id: str | None) -> ErrorCode:
        known = member_id if instance_id is None else self._static.get(instance_id)
        if known not in self.members:
            return ErrorCode.UNKNOWN_MEMBER_ID
        return ErrorCode.NONE if known == member_id else ErrorCode.FENCED_INSTANCE_ID

    def _holder_of(self, instance_id: str | None) -> ConsumerMember | None:
        return None if instance_id is None else self.members.get(self._static.get(instance_id, ""))

    def _is_full_for(self, member_id: str, instance_id: str | None) -> bool:
        is_new = member_id not in self.members and instance_id not in self._static
        return is_new and len(self.members) >= self._settings.group_members_max

    def _refusal(self, request: ConsumerHeartbeat) -> HeartbeatResult | None:
        if request.epoch == JOIN_EPOCH:
            return self._join_refusal(request)
        error = self._identity_error(request.member_id, request.instance_id)
        if error is ErrorCode.FENCED_INSTANCE_ID:
            return HeartbeatResult(error, "another member has taken over this group.instance.id")
        if error or self.members[request.member_id].classic is not None:
            return HeartbeatResult(ErrorCode.UNKNOWN_MEMBER_ID, "not a member of the group")
        member = self.members[request.member_id]
        missed_response = (
            request.epoch == member.previous_epoch < member.epoch
            and request.owned is not None
            and request.owned <= member.assigned | member.revoking
        )
        if request.epoch > JOIN_EPOCH and request.epoch != member.epoch and not missed_response:
            message = f"the member's epoch is {member.epoch}, not {request.epoch}; join again"
            return HeartbeatResult(ErrorCode.FENCED_MEMBER_EPOCH, message)
        return None

    def _join_refusal(self, request: ConsumerHeartbeat) -> HeartbeatResult | None:
        if self._is_full_for(request.member_id, request.instance_id):
            message = f"the group has reached its limit of {len(self.members)} members"
            return HeartbeatResult(ErrorCode.GROUP_MAX_SIZE_REACHED, message)
        holder = self._holder_of(request.instance_id)
        if holder is None or holder.member_id == request.member_id:
            return None
        if holder.epoch == AWAY_EPOCH or holder.classic is not None:
            return None
        message = (
            "another member uses this group.instance.id; stop it or wait for its session to end"
        )
        return HeartbeatResult(ErrorCode.UNRELEASED_INSTANCE_ID, message)

    # -- members ----------------------------------------------------------------------------

    def _new_id(self, client_id: str) -> str:
        return f"{client_id[:200]}-{self._rng.getrandbits(128):032x}"

    def _admit(
        self, member_id: str, instance_id: str | None, now: Instant, effects: GroupEffects
    ) -> ConsumerMember:
        """Return a joining member. A static one inherits its predecessor's partitions."""
        known = self.members.get(member_id)
        if known is not None and known.instance_id == instance_id:
            return known
        if known is not None:
            self._expel(member_id, now, effects)
        old = self._holder_of(instance_id)
        if old is None:
            self._bump(now, effects)
            member = ConsumerMember(self.group_id, member_id, instance_id)
        else:
            self._remove(old.member_id, effects)
            member = replace(old, member_id=member_id)
        return self._put(member, now, effects)

    def _subscribe(
        self,
        before: ConsumerMember,
        request: ConsumerHeartbeat,
        match: Match,
        now: Instant,
        effects: GroupEffects,
    ) -> bool:
        """Apply the fields of a heartbeat; return False while its pattern is being matched."""
        if request.epoch == JOIN_EPOCH:
            base = replace(before, topics=frozenset(), regex="", assignor=None, classic=None)
        else:
            base = before
        fields = ("client_id", "client_host", "principal", "rack_id", "rebalance_timeout_ns")
        given = {name: getattr(request, name) for name in (*fields, "topics", "regex", "assignor")}
        member = replace(base, **{name: each for name, each in given.items() if each is not None})
        matched = match(member.regex) if member.regex else frozenset()
        if matched is not None and matched != member.matched:
            member = replace(member, matched=matched)
            for other in list(self.members.values()):  # one rebalance for all with this pattern
                if member.regex and (other.regex, other.principal) == (
                    member.regex,
                    member.principal,
                ):
                    self._put(replace(other, matched=matched), now, effects)
        self._update(before, member, now, effects)
        return matched is not None

    def _update(
        self, before: ConsumerMember, member: ConsumerMember, now: Instant, effects: GroupEffects
    ) -> None:
        if (before.topics, before.matched, before.assignor) != (
            member.topics,
            member.matched,
            member.assignor,
        ):
            self._bump(now, effects)
        self._put(member, now, effects)

    def _put(self, member: ConsumerMember, now: Instant, effects: GroupEffects) -> ConsumerMember:
        """Add or replace a member, and persist it if it changed."""
        old = self.members.get(member.member_id)
        if member == old:
            return member
        self.members[member.member_id] = member
        if member.instance_id is not None:
            self._static[member.instance_id] = member.member_id
        if old is None:
            self._extend_session(member, now)
        else:
            self._release(old)
        self._holders.update(member.assigned | member.revoking)
        if not member.revoking:
            if old is not None and old.revoking:
                self._rebalance_ends.pop(member.member_id, None)
        elif old is None or old.revoking != member.revoking:
            self._rebalance_ends[member.member_id] = Instant(now + member.rebalance_timeout_ns)
        effects.append(Persist(member))
        return member

    def _release(self, member: ConsumerMember) -> None:
        for partition in member.assigned | member.revoking:
            self._holders[partition] -= 1
            if not self._holders[partition]:
                self._holders.pop(partition)

    def _remove(self, member_id: str, effects: GroupEffects) -> None:
        member = self.members.pop(member_id)
        self._release(member)
        if member.instance_id is not None and self._static.get(member.instance_id) == member_id:
            del self._static[member.instance_id]
        del self._session_ends[member_id]
        self._rebalance_ends.pop(member_id, None)
        effects.append(Persist(ConsumerRemoved(self.group_id, member_id)))

    def _expel(self, member_id: str, now: Instant, effects: GroupEffects) -> None:
        self._remove(member_id, effects)
        self._bump(now, effects)

    def _extend_session(self, member: ConsumerMember, now: Instant) -> None:
        timeout_ns = self._settings.consumer_session_timeout_ns
        if member.classic is not None:
            timeout_ns = member.classic.session_timeout_ns
        self._session_ends[member.member_id] = Instant(now + timeout_ns)

    # -- assignment -------------------------------------------------------------------------

    def _bump(self, now: Instant, effects: GroupEffects) -> None:
        """Outdate the target assignment."""
        self.generation = self.assignment_epoch + 1
        self.since = now
        effects.append(Persist(self._record()))

    def _assign(self, now: Instant, effects: GroupEffects) -> None:
        """Compute the target assignment, if members or topics have changed."""
        is_outdated = self.assignment_epoch < self.generation
        if now < self._assign_after or (
            not is_outdated and self._topics_version == self._topics.version
        ):
            return
        self._topics_version = self._topics.version
        found = map(self._topics.get, sorted(self.subscribed_topics()))
        topics = {each.name: (each.topic_id, each.partitions) for each in found if each}
        if not is_outdated and topics == self._assigned_topics:
            return
        self._assigned_topics = topics
        size = sum(count for _, count in topics.values())
        size += sum(len(member.subscription) for member in self.members.values())
        if size > _SMALL_GROUP:
            self._assign_after = Instant(now + size * _PAUSE_PER_ITEM_NS)
        targets = ASSIGNORS[self.assignor](self._pools(topics), self.members)
        moved = [each for each in self.members.values() if each.target != targets[each.member_id]]
        if moved and not is_outdated:
            self._bump(now, effects)
        for member in moved:
            self._put(replace(member, target=frozenset(targets[member.member_id])), now, effects)
        if self.assignment_epoch < self.generation:
            self.assignment_epoch = self.generation
            effects.append(Persist(self._record()))

    def _pools(self, topics: Mapping[str, tuple[bytes, int]]) -> Iterator[Pool]:
        alike: dict[frozenset[str], list[str]] = {}
        for member_id in sorted(self.members):
            alike.setdefault(self.members[member_id].subscription, []).append(member_id)
        subscribers: dict[str, list[int]] = {name: [] for name in topics}
        for number, subscription in enumerate(alike):
            for name in subscription & subscribers.keys():
                subscribers[name].append(number)
        pools: dict[tuple[int, ...], list[tuple[bytes, int]]] = {}
        for name, numbers in subscribers.items():
            pools.setdefault(tuple(numbers), []).append(topics[name])
        member_ids = list(alike.values())
        for key, pool in pools.items():
            yield [member_id for number in key for member_id in member_ids[number]], pool

    def _is_reconciled(self, member: ConsumerMember) -> bool:
        in_epoch = member.epoch == self.generation
        return in_epoch and not member.revoking and member.assigned == member.target

    def _obtainable(self, member: ConsumerMember) -> set[PartitionId]:
        """Return the partitions that the member lacks and that no other member holds."""
        lacking = member.target - member.assigned
        return {each for each in lacking if self._holders[each] <= (each in member.revoking)}

    def _reconcile(
        self,
        member_id: str,
        owned: frozenset[PartitionId] | None,
        now: Instant,
        effects: GroupEffects,
        *,
        stopped: bool,
    ) -> ConsumerMember:
        """Take one step towards the target.

        `stopped` means that the member is joining, so that no assignment is on its way to it and it
        uses nothing beyond `owned`.
        """
        member = self.members[member_id]
        if self._is_reconciled(member):
            return member
        if member.revoking and (owned is None or owned & member.revoking):
            return member
        kept, surplus = member.assigned & member.target, member.assigned - member.target
        if stopped:
            surplus &= owned or frozenset()
        if surplus:
            return self._put(replace(member, assigned=kept, revoking=surplus), now, effects)
        member = replace(member, assigned=kept | self._obtainable(member), revoking=frozenset())
        if member.epoch != self.assignment_epoch:
            member = replace(member, epoch=self.assignment_epoch, previous_epoch=member.epoch)
        return self._put(member, now, effects)

    # -- persistence ------------------------------------------------------------------------

    def replay(
        self, record: ConsumerGroupRecord | ConsumerMember | ConsumerRemoved, now: Instant
    ) -> None:
        """Apply a record. Every member gets full timeouts."""
        if isinstance(record, ConsumerGroupRecord):
            self.generation, self.assignment_epoch = record.epoch, record.assignment_epoch
            self.since = record.since
        elif isinstance(record, ConsumerMember):
            self._extend_session(self._put(record, now, []), now)
        elif record.member_id in self.members:
            self._remove(record.member_id, [])

    def records(self) -> list[ConsumerGroupRecord | ConsumerMember]:
        """Return the records that rebuild the group."""
        return [self._record(), *self.members.values()]

    def _record(self) -> ConsumerGroupRecord:
        return ConsumerGroupRecord(
            self.group_id, self.generation, self.assignment_epoch, self.since
        )
