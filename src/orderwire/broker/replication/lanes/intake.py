"""Accept produce requests into the local lane, or forward them to a peer's. [6.2]"""

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.flush import Flush
from orderwire.broker.log import Admitted, LogAppended, Refused
from orderwire.broker.log.admission import admit
from orderwire.broker.log.producers import ProducerTable
from orderwire.broker.replication.effects import Answer, Effects, Tell
from orderwire.broker.replication.lanes.messages import (
    UNDECIDED,
    LaneBind,
    LaneBound,
    LaneForward,
    LaneForwarded,
)
from orderwire.broker.replication.lanes.ports import LaneReplica
from orderwire.broker.replication.lanes.producers import LaneRequest
from orderwire.broker.replication.lanes.waiting import WaitingRequest
from orderwire.broker.replication.view import BrokerId
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer

_NO_PRODUCERS = ProducerTable()
"""An empty table: sequence numbers are checked when the leader makes a cut."""


class LaneIntake:
    """The produce path of a replica with lanes."""

    def __init__(self, replica: LaneReplica) -> None:
        self._replica = replica

    def produce(self, token: int, records: Buffer, acks: int, now: Instant) -> Effects:
        """Append to the local lane, or forward to the lane that the producer is bound to."""
        if memoryview(records).readonly:  # Validation may correct a header.
            records = bytearray(records)
        admitted = self._admitted(records, acks, now // NS_PER_MS)
        if isinstance(admitted, Refused | LogAppended):
            return [Answer(token, admitted)]
        request = LaneRequest(None, token, acks, admitted, b"")
        if not admitted.sequenced:
            return self._append(request, records, now)
        producer_id, epoch, batch = admitted.sequenced[0]
        found = self._replica.log.producers.check(
            producer_id, epoch, batch.first_sequence, batch.last_sequence
        )
        if isinstance(found, LogAppended) and found.last_offset < self._replica.high_watermark:
            return [Answer(token, found)]
        if isinstance(found, Refused) and found.error is ErrorCode.INVALID_PRODUCER_EPOCH:
            return [Answer(token, found)]
        if found is None and producer_id in self._replica.log.producers:
            # All of its earlier batches are ordered, so a producer that has moved changes lanes.
            self._replica.producers.bind(producer_id, self._replica.me)
        return self._route(producer_id, batch.first_sequence, request, records, now)

    def _admitted(
        self, records: Buffer, acks: int, now_ms: int | None = None
    ) -> Admitted | LogAppended | Refused:
        """Omit `now_ms` for forwarded records: the forwarding broker has validated them."""
        if not self._replica.is_open:
            return Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "this replica is not in sync")
        settings = self._replica.settings
        in_sync = len(self._replica.isr)
        if acks == -1 and in_sync < settings.min_insync_replicas:
            return Refused(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                f"{in_sync} replicas are in sync; min.insync.replicas is "
                f"{settings.min_insync_replicas}",
            )
        pending = self._replica.pending_bytes
        waiting = len(self._replica.waiting) + self._replica.producers.waiting
        if (
            pending + len(records) > settings.pending_bytes_max
            or waiting >= settings.waiting_requests_max
        ):
            return Refused(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                f"too many writes await ordering ({pending} bytes, {waiting} requests)",
            )
        view = records if not isinstance(records, bytes) else memoryview(records)
        return admit(
            view, 0, self._replica.log.config, _NO_PRODUCERS, internal=False, now_ms=now_ms
        )

    def _route(
        self, producer_id: int, sequence: int, request: LaneRequest, records: Buffer, now: Instant
    ) -> Effects:
        """Send an idempotent producer's request to its lane, asking the leader if in doubt."""
        producers = self._replica.producers
        if producer_id in producers.asked:  # Queue it after the earlier requests.
            request.records = bytes(records)
            producers.asked[producer_id].append(request)
            return []
        owner = producers.bound.get(producer_id)
        if self._replica.leader is not None:
            owner = producers.decide(producer_id, self._replica.me, self._replica.isr)
        elif owner is None and sequence == 0:
            producers.bind(producer_id, self._replica.me)
            owner = self._replica.me
        elif owner is None or owner not in self._replica.isr:
            return self._request_binding(producer_id, request, records)
        elif owner != self._replica.me and owner not in self._replica.links:
            return self._request_binding(
                producer_id, request, records
            )  # Leader may not know the binding.
        if owner == self._replica.me:
            return self._append(request, records, now)
        return self._forward_to(BrokerId(owner), request, records)

    def _request_binding(self, producer_id: int, request: LaneRequest, records: Buffer) -> Effects:
        leader = self._replica.leadership.leader
        if leader is None or leader not in self._replica.links:
            refused = Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "the leader is unavailable")
            return [Answer(request.token, refused)]
        request.records = bytes(records)
        self._replica.producers.asked[producer_id] = [request]
        return [Tell(leader, LaneBind(self._replica.known_epoch, producer_id))]

    def _forward_to(self, owner: BrokerId, request: LaneRequest, records: Buffer) -> Effects:
        if owner not in self._replica.links:
            refused = Refused(
                ErrorCode.NOT_LEADER_OR_FOLLOWER,
                f"broker {owner}, which owns the producer's replication lane, is unreachable",
            )
            return [Answer(request.token, refused)]
        number = self._replica.producers.forward(request.token, owner)
        return [Tell(owner, LaneForward(number, request.acks, bytes(records)))]

    def _append(self, request: LaneRequest, records: Buffer, now: Instant) -> Effects:
        """Append a request's batches to the local lane, in one write."""
        admitted = request.admitted
        position = self._replica.store.lane.append(records)
        if self._replica.settings.flush is Flush.MESSAGE:
            self._replica.store.lane.sync()
        self._replica.waiting.add(
            WaitingRequest(
                position,
                position + len(records),
                request.asker,
                request.token,
                request.acks == -1 or bool(admitted.sequenced),
                admitted.next_offset,
            )
        )
        return self._replica.taken(len(records), now)

    def refuse_asked(self) -> Effects:
        """Fail the requests that wait for a `LaneBound`, which will no longer arrive."""
        effects: Effects = []
        refused = Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "the leader has changed")
        for requests in self._replica.producers.asked.values():
            effects += [Answer(each.token, refused) for each in requests if each.token != -1]
        self._replica.producers.asked.clear()
        return effects

    def bind(self, source: BrokerId, message: LaneBind, now: Instant) -> Effects:
        """As leader, report to a member which lane a producer is bound to."""
        leader = self._replica.leader
        owner = UNDECIDED
        if leader is not None and message.epoch == leader.epoch:
            owner = self._replica.producers.decide(message.producer_id, source, self._replica.isr)
        return [Tell(source, LaneBound(message.epoch, message.producer_id, owner))]

    def bound(self, source: BrokerId, message: LaneBound, now: Instant) -> Effects:
        """Route the requests that waited for this binding, in order."""
        requests = self._replica.producers.asked.pop(message.producer_id, [])
        decided = message.broker != UNDECIDED
        if decided:
            self._replica.producers.bind(message.producer_id, message.broker)
        effects: Effects = []
        for request in requests:
            if request.token == -1:
                continue
            if decided and message.broker != self._replica.me:
                effects += self._forward_to(BrokerId(message.broker), request, request.records)
            elif decided and self._replica.is_open:
                effects += self._append(request, request.records, now)
            else:
                refused = Refused(
                    ErrorCode.NOT_LEADER_OR_FOLLOWER,
                    "this replica cannot accept the batch now; retry",
                )
                effects.append(Answer(request.token, refused))
        return effects

    def forward(self, source: BrokerId, message: LaneForward, now: Instant) -> Effects:
        """Append a request that a peer has forwarded to the local lane."""
        admitted = self._admitted(message.records, message.acks)
        if isinstance(admitted, Refused | LogAppended):
            return [Tell(source, LaneForwarded(message.number, admitted))]
        request = LaneRequest(source, message.number, message.acks, admitted, b"")
        if admitted.sequenced:
            self._replica.producers.bind(admitted.sequenced[0][0], self._replica.me)
        return self._append(request, message.records, now)

    def forwarded(self, source: BrokerId, message: LaneForwarded, now: Instant) -> Effects:
        """Pass the response to a forwarded request on to its client."""
        found = self._replica.producers.forwarded.pop(message.number, None)
        if found is None or found[1] != source:
            return []
        return [Answer(found[0], message.result)]

    def disconnected(self, broker: BrokerId) -> Effects:
        """Fail the requests forwarded to a disconnected peer. It may have stored them."""
        replica = self._replica
        replica.waiting.forget_asker(broker)
        effects: Effects = []
        refused = Refused(
            ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
            f"the connection to broker {broker} was lost",
        )
        for number, (token, to) in list(replica.producers.forwarded.items()):
            if to == broker:
                del replica.producers.forwarded[number]
                effects.append(Answer(token, refused))
        return effects
