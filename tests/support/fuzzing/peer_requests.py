"""The requests and responses between brokers, with the claims of a lease request."""

from fuzzing.examples import example
from orderwire.broker.cluster.frames import (
    LinkFrameKind,
    PeerRequest,
    PeerResponse,
    content_of,
    read_request,
)
from orderwire.broker.metadata.cluster import Question
from orderwire.broker.replica_manager.leases import read_claims


def seeds():
    yield bytes([LinkFrameKind.RESPONSE]) + content_of(example(PeerResponse))
    for question in Question:
        yield bytes([LinkFrameKind.REQUEST]) + content_of(
            PeerRequest(1, question, bytes(16), 2, 3, bytes(50))
        )


def parse(data):
    message = read_request(data[0], memoryview(data)[1:])
    if isinstance(message, PeerRequest) and message.question is Question.LEASE:
        assert all(len(topic_id) == 16 for topic_id, *_ in read_claims(message.detail))
