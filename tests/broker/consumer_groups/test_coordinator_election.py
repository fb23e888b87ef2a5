"""The errors that group members get while a coordinator is elected."""

import msgspec
import pytest
from broker_harness.nodes import decode
from broker_harness.replicated_world import World

from orderwire.broker.metadata.cluster import GROUPS_TOPIC
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.heartbeat import HeartbeatRequest
from orderwire.kafka.generated.offset_fetch import OffsetFetchRequest
from orderwire.kafka.generated.sync_group import SyncGroupRequest

REQUESTS = {
    ApiKey.OFFSET_FETCH: OffsetFetchRequest(group_id="g", topics=None),
    ApiKey.SYNC_GROUP: SyncGroupRequest("g", 1, "m"),
    ApiKey.HEARTBEAT: HeartbeatRequest("g", 1, "m"),
}
RETRY_HERE = [
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.REBALANCE_IN_PROGRESS,
    ErrorCode.NONE,
]
LOOK_ELSEWHERE = [ErrorCode.NOT_COORDINATOR] * 3


@pytest.mark.parametrize(
    ("leader", "has_session", "expected"),
    [
        (None, True, RETRY_HERE),
        (0, True, RETRY_HERE),
        (1, True, LOOK_ELSEWHERE),
        (None, False, LOOK_ELSEWHERE),
        (0, False, LOOK_ELSEWHERE),
    ],
)
def test_clients_stay_with_a_broker_that_may_have_won(leader, has_session, expected):
    world = World("active-standby", topic=GROUPS_TOPIC)
    world.cluster.of = msgspec.structs.replace(world.cluster.of, original=leader)
    world.cluster.sure = has_session
    responses = [decode(key, 3, world.send(key, 3, body)[1]) for key, body in REQUESTS.items()]
    assert [each.error_code for each in responses] == expected
