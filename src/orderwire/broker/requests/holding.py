"""Holds a request until this broker has current metadata for its topics and partitions."""

import msgspec

from orderwire.base import Instant
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replica_manager.lane_ranks import client_key
from orderwire.broker.replica_manager.metadata_wait import Named, has_lanes
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.replies import Reply, Request
from orderwire.broker.requests import HANDLERS
from orderwire.broker.requests.naming import named
from orderwire.broker.state import BrokerState
from orderwire.kafka.apis import ApiKey


class _Held:
    """One request; its frame is copied, as its body has views into the receive buffer."""

    def __init__(self, broker: BrokerState, request: Request, frame: memoryview, at: int) -> None:
        self._broker = broker
        self._frame = memoryview(bytearray(frame))
        self._at = at
        self._request = msgspec.structs.replace(request, body=None)
        self._is_gone = False

    @property
    def token(self) -> int:
        """The runtime's id for the request."""
        return self._request.token

    def serve(self, now: Instant) -> None:
        """Decode and handle the request, unless its connection has closed."""
        if self._is_gone:
            return
        request, broker = self._request, self._broker
        body, _ = request.api.decode_request(self._frame, self._at, request.version)
        request = msgspec.structs.replace(request, body=body)
        outcome = HANDLERS[request.api.key](broker, request, now)
        if isinstance(outcome, Reply):
            broker.parked.answer(request.token, outcome)

    def attempt(self, broker: object, *, at_deadline: bool) -> Reply | None:
        """Keep waiting: `Settling` and `LaneRanks` have their own timeouts."""
        return None

    def leave(self) -> None:
        """Cancel the request, because its connection has closed."""
        self._is_gone = True


def holds(
    broker: BrokerState,
    replicas: Replicas,
    request: Request,
    frame: memoryview,
    at: int,
    now: Instant,
) -> bool:
    """Hold a request if it must wait, and return whether it does. Its body is `frame[at:]`."""
    names = named(broker, request)
    lack = replicas.settling.lack(names, now, len(frame)) if names else None
    if lack is None and not _unranked(broker, replicas, request, names):
        return False
    held = _Held(broker, request, frame, at)
    broker.parked.hold(held)
    header = msgspec.structs.replace(request, body=None)

    def rank(then: Instant) -> None:
        if topics := _unranked(broker, replicas, header, names):
            client = client_key(header.client_id, header.client.host)
            replicas.ranks.resolve(topics, client, held.serve, then)
        else:
            held.serve(then)

    if lack is None:
        rank(now)
    else:
        replicas.settling.wait_for(lack, rank, now)
    return True


def _unranked(
    broker: BrokerState, replicas: Replicas, request: Request, names: list[Named]
) -> list[KafkaTopic]:
    """Return the topics of a Metadata request for which its client has no lane yet."""
    if request.api.key != ApiKey.METADATA:
        return []
    store = broker.topics
    found = (
        store.get(one.topic) if isinstance(one.topic, str) else store.by_id(one.topic)
        for one in names
    )
    topics = [topic for topic in found if topic is not None and has_lanes(store, topic)]
    return replicas.ranks.unranked(topics, client_key(request.client_id, request.client.host))
