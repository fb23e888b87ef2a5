"""JoinGroup and SyncGroup responses, built from the coordinator's results."""

from collections.abc import Callable

import msgspec

from orderwire.broker.consumer_groups.group_model import (
    JoinResult,
    SyncResult,
)
from orderwire.broker.replies import Request
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.join_group import JoinGroupResponse, JoinGroupResponseMember
from orderwire.kafka.generated.sync_group import SyncGroupResponse


def group_response(
    request: Request, result: JoinResult | SyncResult | None
) -> tuple[msgspec.Struct, Callable[[ErrorCode], msgspec.Struct]]:
    """Return the response to a join or sync, and the function that builds its failure."""

    def failed(error: ErrorCode) -> msgspec.Struct:
        if request.api.key == ApiKey.JOIN_GROUP:
            return join_response(request, JoinResult(error=error))
        return sync_response(SyncResult(error=error))

    if isinstance(result, JoinResult):
        return join_response(request, result), failed
    if isinstance(result, SyncResult):
        return sync_response(result), failed
    return failed(ErrorCode.NOT_COORDINATOR), failed


def join_response(request: Request, result: JoinResult) -> JoinGroupResponse:
    """Build a JoinGroup response."""
    name = result.protocol_name
    return JoinGroupResponse(
        error_code=result.error,
        generation_id=result.generation,
        protocol_type=result.protocol_type,
        protocol_name=name if name is not None or request.version >= 7 else "",
        leader=result.leader,
        skip_assignment=result.skip_assignment,
        member_id=result.member_id,
        members=[
            JoinGroupResponseMember(one.member_id, one.instance_id, one.metadata)
            for one in result.members
        ],
    )


def sync_response(result: SyncResult) -> SyncGroupResponse:
    """Build a SyncGroup response."""
    return SyncGroupResponse(
        error_code=result.error,
        protocol_type=result.protocol_type,
        protocol_name=result.protocol_name,
        assignment=result.assignment,
    )
