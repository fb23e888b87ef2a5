"""Holds a request until this broker has current metadata for its topics and partitions."""

from functools import partial

import msgspec

from orderwire.base import Instant
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replica_manager.lane_ranks import client_key
from orderwire.broker.replica_manager.metadata_wait import Named, has_lanes
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.replies import Outcome, Reply, Request
from orderwire.broker.requests import HANDLERS
from orderwire.broker.requests.naming import named
from orderwire.broker.state import BrokerState
from orderwire.kafka.apis import ApiKey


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
    broker.parked.expect(request)
    header = msgspec.structs.replace(request, body=None)
    copy = memoryview(bytearray(frame))  # the body has views into the receive buffer

    def handle(then: Instant) -> Reply | Outcome:
        body, _ = header.api.decode_request(copy, at, header.version)
        return HANDLERS[header.api.key](broker, msgspec.structs.replace(header, body=body), then)

    def serve(then: Instant) -> None:
        broker.parked.resume(header.token, partial(handle, then))

    def rank(then: Instant) -> None:
        if topics := _unranked(broker, replicas, header, names):
            client = client_key(header.client_id, header.client.host)
            replicas.ranks.resolve(topics, client, serve, then)
        else:
            serve(then)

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
