"""Access control lists, as in Kafka: DENY overrides ALLOW, and the default is to deny."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import IntEnum
from itertools import accumulate

import msgspec

from orderwire.base.errors import LocalProtocolError, OrderwireError
from orderwire.base.parsing import UNREADABLE
from orderwire.kafka.operations import Operation

BINDINGS_MAX = 10_000
NAME_CHARACTERS_MAX = 256
ANY_HOST = "*"
ANYBODY = "User:*"
ANY_NAME = "*"
CLUSTER_NAME = "kafka-cluster"
"""Kafka's name for the only resource of type CLUSTER."""


class ResourceType(IntEnum):
    """Kafka's codes for resource types."""

    ANY = 1
    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    DELEGATION_TOKEN = 6
    USER = 7


class PatternType(IntEnum):
    """How a resource name is matched. ANY and MATCH are valid only in filters."""

    ANY = 1
    MATCH = 2
    LITERAL = 3
    PREFIXED = 4


class Permission(IntEnum):
    """Kafka's codes for permission types."""

    ANY = 1
    DENY = 2
    ALLOW = 3


_IMPLIED_BY = {
    Operation.DESCRIBE: frozenset(
        {Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER}
    ),
    Operation.DESCRIBE_CONFIGS: frozenset({Operation.ALTER_CONFIGS}),
}
"""An operation is allowed if one of these is allowed. A denial implies nothing."""


class Binding(msgspec.Struct, frozen=True, order=True):
    """One ACL, also called a rule."""

    resource_type: ResourceType
    name: str
    pattern_type: PatternType
    principal: str
    host: str
    operation: Operation
    permission: Permission

    def check(self) -> None:
        """Raises LocalProtocolError if a field is invalid, or valid only in a filter."""
        if (
            self.resource_type is ResourceType.ANY
            or self.operation is Operation.ANY
            or self.permission is Permission.ANY
            or self.pattern_type not in (PatternType.LITERAL, PatternType.PREFIXED)
        ):
            raise LocalProtocolError(
                f"ANY and MATCH are valid only in filters, not in the ACL {self}"
            )
        for what, text in (("name", self.name), ("principal", self.principal), ("host", self.host)):
            if not text or len(text) > NAME_CHARACTERS_MAX:
                raise LocalProtocolError(
                    f"the {what} of an ACL has {len(text)} characters; expected 1 to"
                    f" {NAME_CHARACTERS_MAX}"
                )
        kind, colon, user = self.principal.partition(":")
        if kind != "User" or not colon or not user:
            raise LocalProtocolError(
                f"invalid principal {self.principal!r}; expected User:NAME or User:*"
            )
        if self.resource_type is ResourceType.CLUSTER and self.name != CLUSTER_NAME:
            raise LocalProtocolError(
                f"the cluster resource must be named {CLUSTER_NAME}, not {self.name!r}"
            )

    def covers(self, name: str) -> bool:
        """Whether the ACL applies to the resource with this name."""
        if self.pattern_type is PatternType.PREFIXED:
            return name.startswith(self.name)
        return self.name in (ANY_NAME, name)

    def speaks_of(self, principal: str, host: str) -> bool:
        """Whether the ACL applies to this principal and host."""
        return self.principal in (ANYBODY, principal) and self.host in (ANY_HOST, host)


class Filter(msgspec.Struct, frozen=True):
    """Selects ACLs. None and ANY match everything."""

    resource_type: ResourceType = ResourceType.ANY
    name: str | None = None
    pattern_type: PatternType = PatternType.ANY
    principal: str | None = None
    host: str | None = None
    operation: Operation = Operation.ANY
    permission: Permission = Permission.ANY

    def matches(self, rule: Binding) -> bool:
        """Whether the filter selects this ACL."""
        return (
            self.resource_type in (ResourceType.ANY, rule.resource_type)
            and self.operation in (Operation.ANY, rule.operation)
            and self.permission in (Permission.ANY, rule.permission)
            and self.principal in (None, rule.principal)
            and self.host in (None, rule.host)
            and self._names(rule)
        )

    def _names(self, rule: Binding) -> bool:
        if self.pattern_type is PatternType.MATCH:  # every ACL that applies to this name
            return self.name is None or rule.covers(self.name)
        return self.pattern_type in (PatternType.ANY, rule.pattern_type) and self.name in (
            None,
            rule.name,
        )


class AclsDamaged(OrderwireError):
    """The stored ACLs are corrupt."""


class Acls:
    """All ACLs, and the super users, which need none."""

    def __init__(
        self, super_users: Iterable[str] = (), *, allow_without_rules: bool = False
    ) -> None:
        """`super_users` are principals that may do everything.

        With `allow_without_rules`, a resource without any ACL is open to all clients, as with
        Kafka's `allow.everyone.if.no.acl.found`.
        """
        self._super_users = frozenset(super_users)
        self._allow_without_rules = allow_without_rules
        self._rules: dict[ResourceType, list[Binding]] = {}
        self._by_name: dict[str, list[Binding]] = {}
        self._prefix_lengths: set[int] = set()

    def __len__(self) -> int:
        return sum(map(len, self._rules.values()))

    def __iter__(self) -> Iterator[Binding]:
        for kind in sorted(self._rules):
            yield from self._rules[kind]

    def allows(
        self, principal: str, host: str, operation: Operation, kind: ResourceType, name: str
    ) -> bool:
        """Whether a client is authorised for an operation on a resource."""
        if principal in self._super_users:
            return True
        allowing = {operation, Operation.ALL} | _IMPLIED_BY.get(operation, frozenset())
        found = is_allowed = False
        names = {name, ANY_NAME, *(name[:length] for length in self._prefix_lengths)}
        for rule in (rule for each in names for rule in self._by_name.get(each, ())):
            if rule.resource_type != kind or not rule.covers(name):
                continue
            found = True
            if not rule.speaks_of(principal, host):
                continue
            if rule.permission is Permission.DENY:
                if rule.operation in (operation, Operation.ALL):
                    return False
            elif rule.operation in allowing:
                is_allowed = True
        return is_allowed or (not found and self._allow_without_rules)

    def allows_some(
        self, principal: str, host: str, operation: Operation, kind: ResourceType
    ) -> bool:
        """Whether a client may be authorised for an operation on some resource of this type.

        An idempotent producer requests its id before it names a topic.
        """
        if principal in self._super_users:
            return True
        rules = self._rules.get(kind, ())
        allowing = {operation, Operation.ALL}
        return self._allow_without_rules or any(
            rule.permission is Permission.ALLOW
            and rule.operation in allowing
            and rule.speaks_of(principal, host)
            and self.allows(principal, host, operation, kind, rule.name)
            for rule in rules
        )

    def find(self, wanted: Filter) -> list[Binding]:
        """Return the rules that a filter matches."""
        return [rule for rule in self if wanted.matches(rule)]

    @staticmethod
    def added(rules: Iterable[Binding], more: Iterable[Binding]) -> list[Binding]:
        """Return the sorted union. Raises LocalProtocolError for an invalid ACL, or too many."""
        together = set(rules)
        for rule in more:
            rule.check()
            together.add(rule)
        if len(together) > BINDINGS_MAX:
            raise LocalProtocolError(f"{len(together)} ACLs exceed the limit of {BINDINGS_MAX}")
        return sorted(together)

    def replace(self, rules: Iterable[Binding]) -> None:
        """Replace all ACLs."""
        self._rules, self._by_name, self._prefix_lengths = {}, {}, set()
        for rule in sorted(dict.fromkeys(rules)):
            self._rules.setdefault(rule.resource_type, []).append(rule)
            self._by_name.setdefault(rule.name, []).append(rule)
            if rule.pattern_type is PatternType.PREFIXED:
                self._prefix_lengths.add(len(rule.name))


def match_filters(rules: list[Binding], filters: Iterable[Filter]) -> dict[Filter, list[Binding]]:
    """Return the rules that each filter matches; a rule counts for its first filter only.

    A request may have a filter for every rule, so rules are looked up by name, principal or host.
    """
    by_name: defaultdict[str, list[Binding]] = defaultdict(list)
    by_client: defaultdict[str, list[Binding]] = defaultdict(list)
    for rule in rules:
        by_name[rule.name].append(rule)
        by_client[rule.principal].append(rule)
        by_client[rule.host].append(rule)
    matched: dict[Filter, list[Binding]] = {}
    taken: set[Binding] = set()
    for wanted in dict.fromkeys(filters):
        choices = [rules, *(by_client[text] for text in (wanted.principal, wanted.host) if text)]
        if wanted.name is not None and wanted.pattern_type is PatternType.MATCH:
            names = (ANY_NAME, *accumulate(wanted.name[:NAME_CHARACTERS_MAX]))
            choices.append([rule for name in names for rule in by_name.get(name, ())])
        elif wanted.name is not None:
            choices.append(by_name[wanted.name])
        found = {rule for rule in min(choices, key=len) if wanted.matches(rule)} - taken
        matched[wanted] = sorted(found)
        taken |= found
    return matched


def encode_rules(rules: Iterable[Binding]) -> bytes:
    """Return rules as they are stored."""
    return msgspec.json.encode(sorted(rules))


def decode_rules(data: bytes) -> list[Binding]:
    """Read stored rules.  Raises AclsDamaged: unreadable rules must not look like none."""
    try:
        rules = msgspec.json.decode(data, type=list[Binding])
        for rule in rules:
            rule.check()
    except (*UNREADABLE, LocalProtocolError) as error:
        raise AclsDamaged(f"stored ACLs ({len(data)} bytes) are corrupt: {error}") from error
    return rules
