"""Handlers for SASL authentication, and for the administration of users and ACLs."""

from collections import Counter
from functools import partial

from orderwire.base import Instant
from orderwire.base.errors import LocalProtocolError
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.replies import NS_PER_FAILED_LOGIN, Outcome, Reply, Request, reply
from orderwire.broker.requests.changes import Part, carried_out
from orderwire.broker.requests.configs import outcome
from orderwire.broker.requests.permission import may_cluster
from orderwire.broker.security.acls import (
    BINDINGS_MAX,
    Binding,
    Filter,
    PatternType,
    Permission,
    ResourceType,
    match_filters,
)
from orderwire.broker.security.credentials import SCRAM, Credential, check_user
from orderwire.broker.security.guard import Change
from orderwire.broker.security.listed import revoke_listed_password
from orderwire.broker.security.login import Challenge, CheckAside, LoggedIn, LoginRefusal
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.alter_user_scram_credentials import (
    AlterUserScramCredentialsResponse,
    AlterUserScramCredentialsResult,
    ScramCredentialUpsertion,
)
from orderwire.kafka.generated.create_acls import (
    AclCreation,
    AclCreationResult,
    CreateAclsResponse,
)
from orderwire.kafka.generated.delete_acls import (
    DeleteAclsFilter,
    DeleteAclsFilterResult,
    DeleteAclsMatchingAcl,
    DeleteAclsResponse,
)
from orderwire.kafka.generated.describe_acls import (
    AclDescription,
    DescribeAclsRequest,
    DescribeAclsResource,
    DescribeAclsResponse,
)
from orderwire.kafka.generated.describe_user_scram_credentials import (
    CredentialInfo,
    DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
)
from orderwire.kafka.generated.sasl_authenticate import SaslAuthenticateResponse
from orderwire.kafka.generated.sasl_handshake import SaslHandshakeResponse
from orderwire.kafka.operations import Operation

_WAIT_MS = 30_000
_NO_GUARD = Refusal(ErrorCode.SECURITY_DISABLED, "ACLs need a broker started with --authorize")
_NOT_AUTHORIZED = Refusal(
    ErrorCode.CLUSTER_AUTHORIZATION_FAILED, "not authorized to manage users and ACLs"
)
_TOO_MANY_ACLS = Refusal(
    ErrorCode.INVALID_REQUEST,
    f"the limit of {BINDINGS_MAX} ACLs is reached; delete unused ACLs or use prefixed patterns",
)
_NUMBERS = dict(enumerate(SCRAM, 1))
"""Kafka's numbers for mechanisms."""


def sasl_handshake(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Select the connection's SASL mechanism."""
    login = request.client.login
    if login is None:
        error = ErrorCode.UNSUPPORTED_SASL_MECHANISM
        return reply(request, SaslHandshakeResponse(error_code=error, mechanisms=()))
    error = login.handshake(request.body.mechanism)
    return reply(request, SaslHandshakeResponse(error_code=error, mechanisms=login.names))


def sasl_authenticate(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Handle the client's next SASL message. A PLAIN password is checked in a worker thread."""
    login = request.client.login
    if login is None:
        message = "SASL is not enabled on this listener"
        error = ErrorCode.ILLEGAL_SASL_STATE
        return reply(request, SaslAuthenticateResponse(error_code=error, error_message=message))
    result = login.authenticate(bytes(request.body.auth_bytes))
    if not isinstance(result, CheckAside):
        return _login_reply(request, result)

    def checked(is_right: bool, later: Instant) -> None:
        broker.parked.resume(
            request.token, lambda: _login_reply(request, login.checked(is_right=is_right))
        )

    assert broker.guard is not None
    broker.parked.expect(request)
    broker.login_aside(partial(broker.guard.accounts.is_right, result.login), checked, now)
    return Outcome.PARKED


def _login_reply(request: Request, result: Challenge | LoggedIn | LoginRefusal) -> Reply:
    if isinstance(result, LoginRefusal):
        response = SaslAuthenticateResponse(
            error_code=result.error, error_message=result.message, auth_bytes=b""
        )
        return reply(request, response, delay_ns=NS_PER_FAILED_LOGIN, is_last=True)
    return reply(request, SaslAuthenticateResponse(error_message=None, auth_bytes=result.data))


# -- ACLs -----------------------------------------------------------------------------------


def describe_acls(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """List the ACLs that a filter matches."""
    refusal = _refusal(broker, request, Operation.DESCRIBE)
    wanted = refusal or _filter(request.body)
    if isinstance(wanted, Refusal):
        response = DescribeAclsResponse(error_code=wanted.error, error_message=wanted.message)
        return reply(request, response)
    assert broker.guard is not None
    by_resource: dict[tuple[int, str, int], list[AclDescription]] = {}
    for rule in broker.guard.acls.find(wanted):
        place = (rule.resource_type, rule.name, rule.pattern_type)
        shown = AclDescription(rule.principal, rule.host, rule.operation, rule.permission)
        by_resource.setdefault(place, []).append(shown)
    resources = [DescribeAclsResource(*place, acls) for place, acls in by_resource.items()]
    return reply(request, DescribeAclsResponse(error_message=None, resources=resources))


def create_acls(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Add the request's valid ACLs in one write, up to the limit."""
    refusal = _refusal(broker, request, Operation.ALTER)
    asked = [refusal or _binding(one) for one in request.body.creations]
    valid = [rule for rule in asked if isinstance(rule, Binding)]
    excess: dict[Binding, Refusal] = {}

    def add(rules: list[Binding]) -> list[Binding]:
        nonlocal excess
        together = list(dict.fromkeys(rules + valid))
        limit = max(BINDINGS_MAX, len(rules))
        excess = dict.fromkeys(together[limit:], _TOO_MANY_ACLS)
        return sorted(together[:limit])

    def respond(written: list[Refusal | None]) -> CreateAclsResponse:
        results = [
            one if isinstance(one, Refusal) else written[0] or excess.get(one) for one in asked
        ]
        return CreateAclsResponse(
            results=[AclCreationResult(*outcome(result)) for result in results]
        )

    write = _writing(broker, add) if valid else None
    return carried_out(broker, request, [write], respond, _WAIT_MS, now)


def delete_acls(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Remove the ACLs that the request's filters match, in one write."""
    refusal = _refusal(broker, request, Operation.ALTER)
    asked = [refusal or _filter(one) for one in request.body.filters]
    valid = [wanted for wanted in asked if isinstance(wanted, Filter)]
    matches: dict[Filter, list[Binding]] = {}

    def remove(rules: list[Binding]) -> list[Binding]:
        matches.update(match_filters(rules, valid))
        removed = {rule for matched in matches.values() for rule in matched}
        return [rule for rule in rules if rule not in removed]

    def respond(written: list[Refusal | None]) -> DeleteAclsResponse:
        results = [one if isinstance(one, Refusal) else written[0] for one in asked]
        left = dict(matches)  # A repeated filter reports its matches once.
        gone = [left.pop(one, []) if isinstance(one, Filter) else [] for one in asked]
        return DeleteAclsResponse(
            filter_results=[
                DeleteAclsFilterResult(
                    *outcome(result),
                    matching_acls=[
                        DeleteAclsMatchingAcl(
                            error_message=None,
                            resource_type=rule.resource_type,
                            resource_name=rule.name,
                            pattern_type=rule.pattern_type,
                            principal=rule.principal,
                            host=rule.host,
                            operation=rule.operation,
                            permission_type=rule.permission,
                        )
                        for rule in (matched if result is None else ())
                    ],
                )
                for result, matched in zip(results, gone, strict=True)
            ]
        )

    write = _writing(broker, remove) if valid else None
    return carried_out(broker, request, [write], respond, _WAIT_MS, now)


def _writing(broker: BrokerState, change: Change) -> Part:
    assert broker.guard is not None
    assert broker.guard.store is not None
    return partial(broker.guard.store.change_rules, change)


def _refusal(
    broker: BrokerState, request: Request, operation: Operation, *, users: bool = False
) -> Refusal | None:
    guard = broker.users if users else broker.guard
    if guard is None or guard.store is None or not (users or guard.settings.authorize):
        return _NO_GUARD
    return None if may_cluster(broker, request, operation) else _NOT_AUTHORIZED


def _binding(ask: AclCreation) -> Binding | Refusal:
    try:
        rule = Binding(
            ResourceType(ask.resource_type),
            ask.resource_name,
            PatternType(ask.resource_pattern_type),
            ask.principal,
            ask.host,
            Operation(ask.operation),
            Permission(ask.permission_type),
        )
        rule.check()
    except (ValueError, LocalProtocolError) as error:
        return Refusal(ErrorCode.INVALID_REQUEST, str(error))
    return rule


def _filter(ask: DescribeAclsRequest | DeleteAclsFilter) -> Filter | Refusal:
    try:
        return Filter(
            ResourceType(ask.resource_type_filter),
            ask.resource_name_filter,
            PatternType(ask.pattern_type_filter),
            ask.principal_filter,
            ask.host_filter,
            Operation(ask.operation),
            Permission(ask.permission_type),
        )
    except ValueError as error:
        return Refusal(ErrorCode.INVALID_REQUEST, str(error))


# -- users ----------------------------------------------------------------------------------


def describe_users(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """List the SCRAM mechanisms and iteration counts of users, but never their keys."""
    refusal = _refusal(broker, request, Operation.DESCRIBE, users=True)
    if refusal is not None:
        response = DescribeUserScramCredentialsResponse(
            error_code=refusal.error, error_message=refusal.message
        )
        return reply(request, response)
    assert broker.users is not None
    users = broker.users.accounts.users
    asked = request.body.users
    names = sorted(users) if not asked else [one.name for one in asked]
    numbers = {mechanism: number for number, mechanism in _NUMBERS.items()}
    results = []
    for name in names:
        if name not in users:
            message = f"user {name!r} does not exist"
            error = ErrorCode.RESOURCE_NOT_FOUND
            results.append(DescribeUserScramCredentialsResult(name, error, message))
            continue
        infos = [
            CredentialInfo(numbers[each.mechanism], each.iterations)
            for each in users[name].values()
        ]
        results.append(DescribeUserScramCredentialsResult(name, ErrorCode.NONE, None, infos))
    return reply(request, DescribeUserScramCredentialsResponse(error_message=None, results=results))


def alter_users(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Set and remove credentials. A user without any is deleted."""
    body = request.body
    named = Counter((one.name, one.mechanism) for one in (*body.deletions, *body.upsertions))
    names = sorted({name for name, _ in named})
    repeated = {name for (name, _), count in named.items() if count > 1}
    refusal = _refusal(broker, request, Operation.ALTER, users=True)
    parts: list[Part] = []
    for name in names:
        if refusal is None and name in repeated:
            message = f"the request names a credential of {name!r} more than once"
            parts.append(Refusal(ErrorCode.DUPLICATE_RESOURCE, message))
        else:
            parts.append(refusal or _altering(broker, request, name))

    def respond(results: list[Refusal | None]) -> AlterUserScramCredentialsResponse:
        return AlterUserScramCredentialsResponse(
            results=[
                AlterUserScramCredentialsResult(name, *outcome(result))
                for name, result in zip(names, results, strict=True)
            ]
        )

    return carried_out(broker, request, parts, respond, _WAIT_MS, now)


def _altering(broker: BrokerState, request: Request, name: str) -> Part:
    guard = broker.users
    assert guard is not None
    store = guard.store
    assert store is not None
    kept = dict(guard.accounts.stored.get(name, {}))
    try:
        check_user(name)
        for one in request.body.deletions:
            if one.name == name:
                mechanism = _NUMBERS.get(one.mechanism)
                if mechanism is None or kept.pop(mechanism.value, None) is None:
                    message = f"{name!r} has no credential of mechanism {one.mechanism}"
                    return Refusal(ErrorCode.RESOURCE_NOT_FOUND, message)
                revoke_listed_password(kept)
        for one in request.body.upsertions:
            if one.name == name:
                made = _credential_of(one)
                kept[made.mechanism.value] = made.to_text()
    except LocalProtocolError as error:
        return Refusal(ErrorCode.UNACCEPTABLE_CREDENTIAL, str(error))
    return partial(store.put_user, name, kept)


def _credential_of(ask: ScramCredentialUpsertion) -> Credential:
    mechanism = _NUMBERS.get(ask.mechanism)
    if mechanism is None:
        raise LocalProtocolError(
            f"unknown SCRAM mechanism {ask.mechanism}; expected one of {list(_NUMBERS)}"
        )
    salt, salted = bytes(ask.salt), bytes(ask.salted_password)
    if not salt or not salted:
        raise LocalProtocolError("a credential needs a salt and a salted password")
    return Credential.from_salted(mechanism, salt, ask.iterations, salted)
