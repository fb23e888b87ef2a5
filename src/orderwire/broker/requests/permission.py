"""The authorisation checks that handlers make before they change or reveal anything."""

from orderwire.broker.replies import Client, Request
from orderwire.broker.security.acls import CLUSTER_NAME, ResourceType
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.operations import Operation

FORBIDDEN = (ErrorCode.TOPIC_AUTHORIZATION_FAILED,)
"""The errors that are reported even if the topic exists."""
_CONFIGS = (Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS)
_CHANGES = (Operation.CREATE, Operation.ALTER)
_OPERATIONS = {
    ResourceType.TOPIC: (*_CONFIGS, *_CHANGES, Operation.READ, Operation.WRITE, Operation.DELETE),
    ResourceType.GROUP: (*_CONFIGS, Operation.READ, Operation.DELETE),
    ResourceType.CLUSTER: (
        *_CONFIGS,
        *_CHANGES,
        Operation.CLUSTER_ACTION,
        Operation.IDEMPOTENT_WRITE,
    ),
}


def authorized_operations(
    broker: BrokerState, request: Request, kind: ResourceType, name: str = CLUSTER_NAME
) -> int:
    """Return the bit field of the client's permitted operations; 0 if it may not describe."""
    permitted = [op for op in _OPERATIONS[kind] if may(broker, request.client, op, kind, name)]
    return sum(1 << op for op in permitted) if Operation.DESCRIBE in permitted else 0


def may(
    broker: BrokerState, client: Client, operation: Operation, kind: ResourceType, name: str
) -> bool:
    """Whether a client is authorised for an operation on a resource."""
    guard = broker.guard
    return guard is None or guard.permits(client.principal, client.host, operation, kind, name)


def may_topic(broker: BrokerState, request: Request, operation: Operation, name: str) -> bool:
    """Whether the client may do this to a topic."""
    return may(broker, request.client, operation, ResourceType.TOPIC, name)


def may_group(broker: BrokerState, request: Request, operation: Operation, name: str) -> bool:
    """Whether the client may do this to a consumer group."""
    return may(broker, request.client, operation, ResourceType.GROUP, name)


def may_transaction(broker: BrokerState, request: Request, operation: Operation, name: str) -> bool:
    """Whether the client may do this to a transactional id."""
    return may(broker, request.client, operation, ResourceType.TRANSACTIONAL_ID, name)


def may_cluster(broker: BrokerState, request: Request, operation: Operation) -> bool:
    """Whether the client may do this to the cluster."""
    return may(broker, request.client, operation, ResourceType.CLUSTER, CLUSTER_NAME)


def may_create(broker: BrokerState, request: Request, name: str) -> bool:
    """Whether the client may create this topic."""
    return may_cluster(broker, request, Operation.CREATE) or may_topic(
        broker, request, Operation.CREATE, name
    )


def may_produce_somewhere(broker: BrokerState, request: Request) -> bool:
    """Whether the client may be an idempotent producer."""
    guard, client = broker.guard, request.client
    return (
        guard is None
        or may_cluster(broker, request, Operation.IDEMPOTENT_WRITE)
        or guard.permits_some(client.principal, client.host, Operation.WRITE, ResourceType.TOPIC)
    )


def unseen_topic(broker: BrokerState, request: Request, name: str) -> ErrorCode:
    """Return the error for a denied topic id. Without DESCRIBE, it hides that the topic exists."""
    if may_topic(broker, request, Operation.DESCRIBE, name):
        return ErrorCode.TOPIC_AUTHORIZATION_FAILED
    return ErrorCode.UNKNOWN_TOPIC_ID
