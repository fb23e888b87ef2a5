"""DescribeClientQuotas and AlterClientQuotas."""

from collections import Counter
from collections.abc import Sequence

import msgspec

from orderwire.base import Instant
from orderwire.broker.metadata.dynamic_config import Document, Quota
from orderwire.broker.metadata.topic_config import INT64_MAX, Refusal
from orderwire.broker.quotas import CLIENT_ID, QUOTA_KEYS, REQUEST, USER
from orderwire.broker.replies import Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import carried_out
from orderwire.broker.requests.configs import ALTER_WAIT_MS, outcome
from orderwire.broker.requests.permission import may_cluster
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import alter_client_quotas as alter
from orderwire.kafka.generated import describe_client_quotas as describe
from orderwire.kafka.operations import Operation

_EXACT, _DEFAULT, _ANY = range(3)
"""How a filter matches an entity's name."""
_IP = "ip"
_NAME_CHARACTERS_MAX = 1_000
_LIMIT_MIN = 1e-6
_FORBIDDEN = Refusal(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, "not authorized to access quotas")

_Entity = frozenset[tuple[str, str | None]]


def _invalid(message: str) -> Refusal:
    return Refusal(ErrorCode.INVALID_REQUEST, message[:1_000])


def describe_client_quotas(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """List the entities that match every component of the filter."""
    components, strict = request.body.components, request.body.strict
    allowed = may_cluster(broker, request, Operation.DESCRIBE_CONFIGS)
    refusal = _filter_refusal(components) if allowed else _FORBIDDEN
    if refusal is not None:
        response = describe.DescribeClientQuotasResponse(0, *outcome(refusal), None)
        return reply(request, response)
    found = [
        describe.EntryData(
            [describe.EntityData(*each) for each in quota.entity.items()],
            [describe.ValueData(*each) for each in quota.limits.items()],
        )
        for quota in broker.dynamic.document.quotas
        if all(_matches(each, quota) for each in components)
        and (not strict or len(quota.entity) == len(components))
    ]
    return reply(request, describe.DescribeClientQuotasResponse(error_message=None, entries=found))


def _filter_refusal(components: Sequence[describe.ComponentData]) -> Refusal | None:
    kinds = [each.entity_type for each in components]
    if not set(kinds) <= {USER, CLIENT_ID, _IP}:
        message = f"entity types {kinds}; expected {USER}, {CLIENT_ID} or {_IP}"
        return Refusal(ErrorCode.UNSUPPORTED_VERSION, message[:1_000])
    if len(set(kinds)) < len(kinds) or (_IP in kinds and len(kinds) > 1):
        return _invalid(f"entity types {kinds} cannot be combined in a filter")
    for each in components:
        if not _EXACT <= each.match_type <= _ANY:
            return _invalid(f"match type {each.match_type} is unknown")
        if (each.match_type == _EXACT) == (each.match is None):
            return _invalid("an exact match needs a name, and no other match may have one")
    return None


def _matches(component: describe.ComponentData, quota: Quota) -> bool:
    kind = component.entity_type
    return kind in quota.entity and (
        component.match_type == _ANY or quota.entity[kind] == component.match
    )


def alter_client_quotas(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Apply the valid entries of a request in one write."""
    asked = request.body.entries
    refusal = None if may_cluster(broker, request, Operation.ALTER_CONFIGS) else _FORBIDDEN
    counts = Counter(map(_entity, asked))
    refusals = [refusal or _entry_refusal(entry, counts[_entity(entry)]) for entry in asked]
    valid = [entry for entry, refused in zip(asked, refusals, strict=True) if refused is None]

    def change(document: Document) -> Document:
        quotas = {frozenset(each.entity.items()): each for each in document.quotas}
        for entry in valid:
            entity = {each.entity_type: each.entity_name for each in entry.entity}
            limits = dict(quotas.get(_entity(entry), Quota(entity, {})).limits)
            for op in entry.ops:
                if op.remove:
                    limits.pop(op.key, None)
                else:
                    limits[op.key] = op.value
            quotas[_entity(entry)] = Quota(entity, limits)
        return msgspec.structs.replace(document, quotas=[q for q in quotas.values() if q.limits])

    def respond(written: list[Refusal | None]) -> alter.AlterClientQuotasResponse:
        return alter.AlterClientQuotasResponse(
            entries=[
                alter.EntryResult(*outcome(refused or written[0]), entry.entity)
                for entry, refused in zip(asked, refusals, strict=True)
            ]
        )

    write = broker.dynamic.step(change, now, dry_run=request.body.validate_only) if valid else None
    return carried_out(broker, request, [write], respond, ALTER_WAIT_MS, now)


def _entity(entry: alter.EntryData) -> _Entity:
    return frozenset((each.entity_type, each.entity_name) for each in entry.entity)


def _entry_refusal(entry: alter.EntryData, count: int) -> Refusal | None:
    kinds = sorted(each.entity_type for each in entry.entity)
    if kinds not in ([USER], [CLIENT_ID], [CLIENT_ID, USER]):
        return _invalid(f"quotas apply to a {USER}, a {CLIENT_ID} or both, not to {kinds}")
    for each in entry.entity:
        name = each.entity_name
        if name is not None and not 0 < len(name) <= _NAME_CHARACTERS_MAX:
            return _invalid(f"a {each.entity_type} needs 1 to {_NAME_CHARACTERS_MAX} characters")
    if count > 1 or len({op.key for op in entry.ops}) < len(entry.ops):
        return _invalid("the request names an entity or a quota more than once")
    for op in entry.ops:
        if op.remove:
            continue
        if op.key not in QUOTA_KEYS:
            return _invalid(f"quota {op.key!r} is not supported; use {', '.join(QUOTA_KEYS)}")
        if not _LIMIT_MIN <= op.value <= INT64_MAX:
            return _invalid(f"{op.key} is {op.value}; expected {_LIMIT_MIN} to {INT64_MAX}")
        if op.key != REQUEST and op.value % 1:
            return _invalid(f"{op.key} is {op.value}; expected a whole number of bytes per second")
    return None
