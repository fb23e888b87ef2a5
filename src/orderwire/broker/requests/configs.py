"""Describe, list and alter the settings of topics, brokers and broker loggers."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from functools import partial
from itertools import chain
from typing import TypeAlias

import msgspec

from orderwire.base import Instant
from orderwire.broker.log import StorageFull
from orderwire.broker.metadata.dynamic_config import ALL_BROKERS, BROKER_KEYS, Document
from orderwire.broker.metadata.topic_config import (
    IMMUTABLE,
    TOPIC_KEYS,
    ConfigKey,
    ConfigType,
    Refusal,
    conflict,
    list_items,
    parse_configs,
)
from orderwire.broker.metadata.topics import KafkaTopic, name_error
from orderwire.broker.ports import LOG_LEVELS, ROOT_LOGGER
from orderwire.broker.replies import Outcome, Reply, Request, reply
from orderwire.broker.requests.admin import entries
from orderwire.broker.requests.admin.listeners import listener_entries
from orderwire.broker.requests.changes import Part, carried_out, of_the_cluster
from orderwire.broker.requests.permission import may_cluster, may_topic
from orderwire.broker.state import BrokerState
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import alter_configs as legacy
from orderwire.kafka.generated.describe_configs import (
    DescribeConfigsResource,
    DescribeConfigsResourceResult,
    DescribeConfigsResponse,
    DescribeConfigsResult,
    DescribeConfigsSynonym,
)
from orderwire.kafka.generated.incremental_alter_configs import (
    AlterConfigsResourceResponse,
    IncrementalAlterConfigsResponse,
)
from orderwire.kafka.generated.list_config_resources import (
    ConfigResource,
    ListConfigResourcesResponse,
)
from orderwire.kafka.operations import Operation

ALTER_WAIT_MS = 30_000


class Resource(IntEnum):
    """Kafka's codes for the resource types that have a configuration."""

    TOPIC = 2
    BROKER = 4
    BROKER_LOGGER = 8
    CLIENT_METRICS = 16
    GROUP = 32


class ConfigOperation(IntEnum):
    """Kafka's codes for the operations on one key."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


_Edits: TypeAlias = Mapping[str, tuple[ConfigOperation, str]]


def _refusal(
    broker: BrokerState, request: Request, operation: Operation, kind: int, name: str
) -> Refusal | None:
    """Check that a resource exists here and that the client may access it."""
    if kind == Resource.TOPIC:
        if not may_topic(broker, request, operation, name):
            message = f"not authorized to access the configuration of {name!r}"
            return Refusal(ErrorCode.TOPIC_AUTHORIZATION_FAILED, message)
        if broker.topics.get(name) is not None:
            return None
        if (why := name_error(name)) is not None:
            return Refusal(ErrorCode.INVALID_TOPIC_EXCEPTION, why)
        return Refusal(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"topic {name!r} does not exist")
    if not may_cluster(broker, request, operation):
        message = "not authorized to access the broker's configuration"
        return Refusal(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, message)
    if kind not in (Resource.BROKER, Resource.BROKER_LOGGER):
        message = f"resource type {kind}: only topics, brokers and broker loggers have settings"
        return Refusal(ErrorCode.INVALID_REQUEST, message)
    if name != str(broker.settings.node_id) and (kind, name) != (Resource.BROKER, ALL_BROKERS):
        message = f"this is broker {broker.settings.node_id}, not {name[:100]!r}"
        return Refusal(ErrorCode.INVALID_REQUEST, message)
    return None


def list_config_resources(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """List the resources that have settings. Version 0 asks only for client metrics."""
    kinds = set(request.body.resource_types or Resource) if request.version else set()
    error = ErrorCode.NONE
    if not may_cluster(broker, request, Operation.DESCRIBE_CONFIGS):
        error, kinds = ErrorCode.CLUSTER_AUTHORIZATION_FAILED, set()
    elif not kinds <= set(Resource):
        error, kinds = ErrorCode.UNSUPPORTED_VERSION, set()
    brokers = [str(broker.settings.node_id)]
    if broker.replicas is not None:
        brokers = [str(each.broker_id) for each in broker.replicas.cluster.brokers()]
    names = {
        Resource.TOPIC: [topic.name for topic in broker.topics],
        Resource.BROKER: brokers,
        Resource.BROKER_LOGGER: brokers,
    }
    found = [ConfigResource(name, kind) for kind in names if kind in kinds for name in names[kind]]
    return reply(request, ListConfigResourcesResponse(error_code=error, config_resources=found))


def describe_configs(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Describe the settings of each resource."""
    results = [_described(broker, request, one) for one in request.body.resources]
    return reply(request, DescribeConfigsResponse(results=results))


def _described(
    broker: BrokerState, request: Request, ask: DescribeConfigsResource
) -> DescribeConfigsResult:
    kind, name, body = ask.resource_type, ask.resource_name, request.body
    refusal = _refusal(broker, request, Operation.DESCRIBE_CONFIGS, kind, name)
    if refusal is not None:
        return DescribeConfigsResult(refusal.error, refusal.message, kind, name)
    if kind == Resource.TOPIC:
        found = entries.topic_entries(broker, _topic(broker, name))
    elif kind == Resource.BROKER_LOGGER:
        found = entries.logger_entries(broker)
    elif name:
        listeners = listener_entries(broker.endpoints, request.client)
        found = chain(entries.broker_entries(broker), listeners)
    else:
        found = entries.default_entries(broker)
    wanted = set(ask.configuration_keys or ())
    configs = [
        DescribeConfigsResourceResult(
            name=entry.name,
            value=entry.synonyms[0][1],
            read_only=entry.read_only,
            config_source=entry.synonyms[0][2],
            synonyms=[DescribeConfigsSynonym(*one) for one in entry.synonyms]
            if body.include_synonyms and kind != Resource.BROKER_LOGGER
            else (),
            config_type=entry.kind,
            documentation=entry.documentation if body.include_documentation else None,
        )
        for entry in found
        if not wanted or entry.name in wanted
    ]
    return DescribeConfigsResult(ErrorCode.NONE, None, kind, name, configs)


def _topic(broker: BrokerState, name: str) -> KafkaTopic:
    topic = broker.topics.get(name)
    assert topic is not None
    return topic


def incremental_alter_configs(
    broker: BrokerState, request: Request, now: Instant
) -> Reply | Outcome:
    """Serve IncrementalAlterConfigs, and AlterConfigs, which resets every key that it omits."""
    asked = request.body.resources
    replaces = request.api.key == ApiKey.ALTER_CONFIGS
    seen = Counter((ask.resource_type, ask.resource_name) for ask in asked)
    parts: list[Part] = []
    for ask in asked:
        kind, name = ask.resource_type, ask.resource_name
        refusal = _refusal(broker, request, Operation.ALTER_CONFIGS, kind, name)
        if refusal is None and seen[kind, name] > 1:
            message = f"the request names resource {name!r} more than once"
            refusal = Refusal(ErrorCode.INVALID_REQUEST, message)
        edits = refusal or _edits(
            (one.name, ConfigOperation.SET if replaces else one.config_operation, one.value)
            for one in ask.configs
        )
        if isinstance(edits, Refusal):
            parts.append(edits)
        else:
            dry_run = request.body.validate_only
            parts.append(_ALTER[kind](broker, name, edits, now, replaces=replaces, dry_run=dry_run))

    def respond(results: list[Refusal | None]) -> msgspec.Struct:
        rows = [
            (*outcome(refusal), ask.resource_type, ask.resource_name)
            for ask, refusal in zip(asked, results, strict=True)
        ]
        if replaces:
            return legacy.AlterConfigsResponse(
                responses=[legacy.AlterConfigsResourceResponse(*row) for row in rows]
            )
        return IncrementalAlterConfigsResponse(
            responses=[AlterConfigsResourceResponse(*row) for row in rows]
        )

    return carried_out(broker, request, parts, respond, ALTER_WAIT_MS, now)


def outcome(refusal: Refusal | None) -> tuple[int, str | None]:
    """Return the error code and message of a response."""
    return (ErrorCode.NONE, None) if refusal is None else (refusal.error, refusal.message)


def _edits(configs: Iterable[tuple[str, int, str | None]]) -> _Edits | Refusal:
    edits: dict[str, tuple[ConfigOperation, str]] = {}
    for name, operation, value in configs:
        if name in edits:
            problem = "is named more than once"
        elif not ConfigOperation.SET <= operation <= ConfigOperation.SUBTRACT:
            problem = f"has the unknown operation {operation}"
        elif value is None and operation != ConfigOperation.DELETE:
            problem = "has no value"
        else:
            edits[name] = ConfigOperation(operation), value or ""
            continue
        return Refusal(ErrorCode.INVALID_REQUEST, f"config {name[:200]!r} {problem}")
    return edits


def _edited(
    configs: Mapping[str, str],
    edits: _Edits,
    keys: Mapping[str, ConfigKey],
    default: Callable[[str], str],
) -> dict[str, str] | Refusal:
    """Apply edits to a resource's own settings."""
    kept, values = dict(configs), {}
    for name, (operation, value) in edits.items():
        if name not in keys:
            return Refusal(ErrorCode.INVALID_CONFIG, f"unknown topic config name: {name[:200]}")
        if operation is ConfigOperation.DELETE:
            kept.pop(name, None)
        elif operation is ConfigOperation.SET:
            values[name] = value
        elif keys[name].kind is not ConfigType.LIST:
            message = f"config {name!r} is not a list: it can only be set or deleted"
            return Refusal(ErrorCode.INVALID_CONFIG, message)
        else:
            given = dict.fromkeys(list_items(value))
            items = dict.fromkeys(list_items(kept.get(name, default(name)))) | given
            appends = operation is ConfigOperation.APPEND
            values[name] = ",".join(item for item in items if appends or item not in given)
    parsed = parse_configs(values, keys)
    return parsed if isinstance(parsed, Refusal) else kept | parsed


def _alter_topic(
    broker: BrokerState, name: str, edits: _Edits, now: Instant, *, replaces: bool, dry_run: bool
) -> Part:
    topic = _topic(broker, name)
    # AlterConfigs keeps the replication settings, which a Kafka client does not know of.
    kept = {k: v for k, v in topic.configs.items() if not replaces or k.startswith("orderwire.")}
    configs = _edited(kept, edits, TOPIC_KEYS, broker.topics.default_config)
    if isinstance(configs, Refusal):
        return configs
    changes = {k: configs.get(k) for k, _ in configs.items() ^ topic.configs.items()}
    only_throttles = all(key.endswith(".replication.throttled.replicas") for key in changes)
    if not only_throttles and (reserved := of_the_cluster(broker, name)):
        return reserved
    changed = broker.topics.configure(topic, changes, dry_run=True)
    if isinstance(changed, Refusal):
        return changed
    if broker.replicas is not None:
        for key in IMMUTABLE:
            default = TOPIC_KEYS[key].default
            if configs.get(key, default) != topic.configs.get(key, default):
                message = f"{key} cannot be changed after the topic is created"
                return Refusal(ErrorCode.INVALID_CONFIG, message)
    if dry_run:
        return None
    if broker.replicas is not None:
        return partial(broker.replicas.cluster.change, changed)
    try:
        broker.topics.take(changed)
    except StorageFull as error:
        return Refusal(ErrorCode.KAFKA_STORAGE_ERROR, str(error))
    broker.reconfigure(changed, now)
    return None


def _alter_broker(
    broker: BrokerState, name: str, edits: _Edits, now: Instant, *, replaces: bool, dry_run: bool
) -> Part:
    for key in edits:
        if key not in BROKER_KEYS:
            message = (
                f"{key[:200]} cannot be changed while the broker runs; only topic defaults and"
                " replication throttles can (see `orderwire broker --help-all` for other options)"
            )
            return Refusal(ErrorCode.INVALID_REQUEST, message)

    def change(document: Document) -> Document | Refusal:
        own = {} if replaces else document.brokers.get(name, {})
        configs = _edited(own, edits, BROKER_KEYS, lambda key: BROKER_KEYS[key].default)
        if isinstance(configs, Refusal):
            return configs
        defaults = {
            key.name: configs[key.synonym] for key in TOPIC_KEYS.values() if key.synonym in configs
        }
        brokers = {k: v for k, v in (document.brokers | {name: configs}).items() if v}
        return conflict(defaults) or msgspec.structs.replace(document, brokers=brokers)

    return broker.dynamic.step(change, now, dry_run=dry_run)


def _alter_loggers(
    broker: BrokerState, name: str, edits: _Edits, now: Instant, *, replaces: bool, dry_run: bool
) -> Part:
    if replaces or broker.loggers is None:
        return Refusal(ErrorCode.INVALID_REQUEST, "set log levels with IncrementalAlterConfigs")
    known = broker.loggers.levels()
    for logger, (operation, level) in edits.items():
        if logger not in known:
            message = f"logger {logger[:200]!r} does not exist; describe the broker's loggers"
            return Refusal(ErrorCode.INVALID_CONFIG, message)
        if operation is ConfigOperation.SET:
            if level not in LOG_LEVELS:
                message = f"log level {level[:200]!r}; expected one of {', '.join(LOG_LEVELS)}"
                return Refusal(ErrorCode.INVALID_CONFIG, message)
        elif operation is not ConfigOperation.DELETE or logger == ROOT_LOGGER:
            message = f"{operation.name} is not allowed for the level of logger {logger!r}"
            return Refusal(ErrorCode.INVALID_REQUEST, message)
    if not dry_run:
        for logger, (operation, level) in edits.items():
            broker.loggers.set_level(logger, level if operation is ConfigOperation.SET else None)
    return None


_ALTER = {
    Resource.TOPIC: _alter_topic,
    Resource.BROKER: _alter_broker,
    Resource.BROKER_LOGGER: _alter_loggers,
}
