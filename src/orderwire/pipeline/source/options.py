"""Options of the data source: those of Spark's Kafka connector by name, plus a few of its own."""

import os
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.decoding.options import (
    File,
    PayloadOptions,
    Spelling,
    files_by_id,
    units_by_field,
)
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.java_settings import translate
from orderwire.pipeline.log.offsets import Offsets, TopicPartition, Wanted, decode, parse_wanted
from orderwire.records.names import any_name

CLIENT_PREFIX = "kafka."

ARROW_BATCH_ROWS_MAX = 1_000_000

_UNIT_SECONDS = {"us": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "min": 60, "h": 3_600, "d": 86_400}
_Natural = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Table = Mapping[str, tuple[str, Callable[[Mapping[str, str], str], object]]]
"""The field that each option sets, and the function that parses it."""

REGISTRY_PREFIX = "schemaregistry."


@dataclass(frozen=True, kw_only=True)
class DecodeOptions(PayloadOptions):
    """`decode` and its options: those of an ingest, and those that only the source has."""

    sample_rows: int = 100_000
    """`sampleRecords`: about how many records inference reads."""
    births_location: str | None = None
    """`birthsLocation`: a folder that keeps Sparkplug's births beyond the log's retention."""
    row_numbers: bool = False
    """`includeRowNumbers`."""


class SourceOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A reader's validated options."""

    client: tuple[tuple[str, str], ...]
    """`kafka.*` options without the prefix, sorted: configuration of the client library."""
    topics: tuple[str, ...]
    """`subscribe`: topic names separated by commas."""
    starting: Wanted | None = None
    """`startingOffsets`; None means earliest in a batch and latest in a stream."""
    ending: Wanted = "latest"
    """`endingOffsets`, batch only."""
    rows_max: int | None = None
    """`maxOffsetsPerTrigger`, stream only."""
    partitions_min: int | None = None
    """`minPartitions`: cut ranges until there are about this many tasks."""
    fail_on_data_loss: bool = True
    headers: bool = False
    """`includeHeaders`."""
    order: bool = False
    """`includeOrder`."""
    stuck_ms: int = 120_000
    """`kafkaConsumer.pollTimeoutMs`: longest read without progress, in milliseconds."""
    offset_retries: int = 3
    """`fetchOffset.numRetries`."""
    offset_retry_ms: int = 10
    """`fetchOffset.retryIntervalMs`, in milliseconds."""
    batch_rows: int = 10_000
    """`arrowBatchRows`: most records in one Arrow batch."""
    idle_ms: int = 60_000
    """`consumerIdleMs`: idle time after which a cached consumer is closed; 0 disables the cache."""
    pattern: re.Pattern[str] | None = None
    """`subscribePattern`, in place of `topics`."""
    assigned: frozenset[TopicPartition] | None = None
    """`assign`: the only partitions of `topics` to read."""
    starting_ms: int | Offsets | None = None
    """`startingTimestamp` or `startingOffsetsByTimestamp`; takes precedence over `starting`."""
    ending_ms: int | Offsets | None = None
    """`endingTimestamp` or `endingOffsetsByTimestamp`; takes precedence over `ending`."""
    unmatched_starts_at_end: bool = False
    """`startingOffsetsByTimestampStrategy=latest`."""
    rows_min: int = 0
    """`minOffsetsPerTrigger`, stream only."""
    trigger_delay_s: float = 900.0
    """`maxTriggerDelay`: longest wait for `rows_min` records."""
    task_rows_max: int | None = None
    """`maxRecordsPerPartition`."""
    checks_corruption: bool = True
    """`checkCorruption`: whether to look for the losses that `log repair` has accepted."""
    named: tuple[str, ...] = ()
    """`topics`, in place of `subscribe`: names in any notation, and patterns with wildcards."""
    excluded: tuple[str, ...] = ()
    """`exclude`."""
    decode: DecodeOptions | None = None


def client_settings(given: Mapping[str, str], others: Collection[str]) -> dict[str, str]:
    """Return librdkafka's settings from the `kafka.*` options. Raises OptionError.

    Names are in lower case, and `others` are the only names allowed without the prefix.
    """
    client = {}
    for name, value in sorted(given.items()):
        if name.startswith(CLIENT_PREFIX):
            client[name.removeprefix(CLIENT_PREFIX)] = value
        elif name not in others:
            known = ", ".join(sorted(others))
            raise OptionError(f"unknown option {name!r}; known: kafka.*, {known}")
    if not client.get("bootstrap.servers"):
        raise OptionError("option kafka.bootstrap.servers is missing; expected HOST:PORT,…")
    return translate(client)


def parse_options(options: Mapping[str, str]) -> SourceOptions:
    """Check the options given to `spark.read` or `spark.readStream`.  Raises OptionError."""
    given = {name.lower(): value for name, value in options.items()}
    registry = {
        name.removeprefix(REGISTRY_PREFIX): given.pop(name)
        for name in sorted(given)
        if name.startswith(REGISTRY_PREFIX)
    }
    client = client_settings(given, _OWN)
    if "groupidprefix" in given:
        client.setdefault("group.id", f"{given['groupidprefix']}-{os.getpid()}")
    topics, pattern, assigned = _subscription(given)
    strategy = given.get("startingoffsetsbytimestampstrategy", "error").lower()
    if strategy not in ("error", "latest"):
        raise OptionError(
            f"option startingOffsetsByTimestampStrategy={strategy!r}; expected error or latest"
        )
    simple = _fields(given, _READING)
    return SourceOptions(
        client=tuple(sorted(client.items())),
        topics=topics,
        rows_max=_number(given, "maxOffsetsPerTrigger", max(1, simple.get("rows_min", 0))),
        pattern=pattern,
        assigned=assigned,
        starting_ms=_times(given, "starting"),
        ending_ms=_times(given, "ending"),
        unmatched_starts_at_end=strategy == "latest",
        decode=_decode_options(given, registry),
        **simple,
    )


def _fields(given: Mapping[str, str], table: _Table) -> dict[str, Any]:
    """Parse those options of a table that are given. The other fields keep their defaults."""
    return {
        field: parse(given, name) for name, (field, parse) in table.items() if name.lower() in given
    }


def _decode_options(given: Mapping[str, str], registry: dict[str, str]) -> DecodeOptions | None:
    if "decode" not in given:
        if unused := sorted(_NEED_DECODE.intersection(given)) or ["schemaRegistry.*"] * len(
            registry
        ):
            raise OptionError(f"option {unused[0]} needs the option decode, such as decode=json")
        return None
    if "schema" in given and not given["schema"].strip():
        raise OptionError("option schema is empty; expected fields such as 'celsius double'")
    if "schemaregistry" in given:
        registry["url"] = given["schemaregistry"]
    payload_format = given["decode"].strip().lower()
    simple: dict[str, Any] = {"row_numbers": payload_format == "tags"}
    simple |= _fields(given, _DECODING)
    options = DecodeOptions(payload_format=payload_format, schema_registry=registry, **simple)
    options.check(Spelling("decode={}", _camel_case))
    return options


def _camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(map(str.capitalize, others))


def _files(given: Mapping[str, str], name: str) -> dict[int | None, File]:
    listed = _listed(given, name)
    try:
        return {key: Path(file).absolute() for key, file in files_by_id(listed).items()}
    except OptionError as error:
        raise OptionError(f"option {name}: {error}") from None


def _listed(given: Mapping[str, str], name: str) -> tuple[str, ...]:
    """Read items that commas separate, or a JSON array if an item has a comma itself."""
    text = given[name.lower()]
    if re.match(r'\s*\[\s*["\]]', text):
        items = _json(given, name, list[str], '["a", "b"]')
    else:
        items = map(str.strip, text.split(","))
    if not (listed := tuple(dict.fromkeys(filter(None, items)))):
        raise OptionError(f"option {name}={text!r} is empty; separate its items by commas")
    return listed


def _subscription(
    given: Mapping[str, str],
) -> tuple[tuple[str, ...], re.Pattern[str] | None, frozenset[TopicPartition] | None]:
    if sum(name in given for name in ("topics", "subscribe", "subscribepattern", "assign")) != 1:
        raise OptionError(
            "set exactly one of the options topics, subscribe, subscribePattern and assign"
        )
    if "topics" in given:
        return (), None, None
    if "exclude" in given:
        raise OptionError("option exclude needs the option topics")
    if (text := given.get("subscribepattern")) is not None:
        try:
            if text.strip():
                return (), re.compile(text.strip()), None
            raise re.error("it is empty")
        except re.error as error:
            raise OptionError(
                f"option subscribePattern={text!r}; expected a Python regular expression: {error}"
            ) from None
    if "assign" in given:
        named = _json(given, "assign", dict[str, list[_Natural]], '{"topic": [0, 1]}')
        assigned = frozenset(
            TopicPartition(any_name(t), number) for t in named for number in named[t]
        )
        if not assigned:
            raise OptionError(f"option assign={given['assign']!r} names no partition")
        return tuple(sorted({p.topic for p in assigned})), None, assigned
    names = filter(None, map(str.strip, given["subscribe"].split(",")))
    topics = tuple(dict.fromkeys(map(any_name, names)))
    if not topics:
        raise OptionError(
            f"option subscribe={given['subscribe']!r} names no topic; expected NAME,…"
        )
    return topics, None, None


def _times(given: Mapping[str, str], side: str) -> int | Offsets | None:
    name = f"{side}OffsetsByTimestamp"
    if f"{side}timestamp" in given or name.lower() not in given:
        return _number(given, f"{side}Timestamp", most=(1 << 63) - 1)
    example = '{"topic": {"0": MILLISECONDS}}'
    return decode(_json(given, name, dict[str, dict[int, _Natural]], example))


def _json(given: Mapping[str, str], name: str, kind: Any, example: str) -> Any:
    text = given[name.lower()]
    try:
        return msgspec.json.decode(text, type=kind)
    except UNREADABLE as error:
        raise OptionError(f"option {name}={text!r}; expected {example}: {error}") from None


def _seconds(given: Mapping[str, str], name: str) -> float:
    text = given[name.lower()]
    found = re.fullmatch(rf"(\d{{1,19}})({'|'.join(_UNIT_SECONDS)})?", text.strip().lower())
    if found is None:
        raise OptionError(f"option {name}={text!r}; expected a duration such as 500ms, 30s or 15m")
    return int(found[1]) * _UNIT_SECONDS[found[2] or "ms"]


def _number(given: Mapping[str, str], name: str, least: int = 0, most: int = 1 << 62) -> int | None:
    text = given.get(name.lower())
    if text is None:
        return None
    try:
        value = int(text)
    except ValueError:
        value = least - 1
    if not least <= value <= most:
        raise OptionError(f"option {name}={text!r}; expected an integer, {least} or more")
    return value


def _truth(given: Mapping[str, str], name: str) -> bool:
    text = given[name.lower()].lower()
    if text not in ("true", "false"):
        raise OptionError(f"option {name}={text!r}; expected true or false")
    return text == "true"


def _text(given: Mapping[str, str], name: str) -> str:
    return given[name.lower()]


def _offsets(given: Mapping[str, str], name: str) -> Wanted:
    return parse_wanted(name, given[name.lower()])


_positive = partial(_number, least=1)
_READING: _Table = {
    "topics": ("named", _listed),
    "exclude": ("excluded", _listed),
    "startingOffsets": ("starting", _offsets),
    "endingOffsets": ("ending", _offsets),
    "minOffsetsPerTrigger": ("rows_min", _number),
    "maxTriggerDelay": ("trigger_delay_s", _seconds),
    "minPartitions": ("partitions_min", _positive),
    "maxRecordsPerPartition": ("task_rows_max", _positive),
    "failOnDataLoss": ("fail_on_data_loss", _truth),
    "checkCorruption": ("checks_corruption", _truth),
    "includeHeaders": ("headers", _truth),
    "includeOrder": ("order", _truth),
    "kafkaConsumer.pollTimeoutMs": ("stuck_ms", _positive),
    "fetchOffset.numRetries": ("offset_retries", _number),
    "fetchOffset.retryIntervalMs": ("offset_retry_ms", _number),
    "arrowBatchRows": ("batch_rows", partial(_positive, most=ARROW_BATCH_ROWS_MAX)),
    "consumerIdleMs": ("idle_ms", _number),
}
_DECODING: _Table = {
    "schema": ("schema", _text),
    "schemaFile": ("schema_file", _files),
    "keySchemaFile": ("key_schema_file", _files),
    "messageType": ("message_type", _text),
    "unframed": ("unframed", _truth),
    "decodeKeys": ("decode_keys", _truth),
    "types": ("types", lambda *option: tuple(Path(each).absolute() for each in _listed(*option))),
    "declaredOnly": ("declared_only", _truth),
    "epochUnit": ("epoch_unit", lambda *option: units_by_field(_listed(*option))),
    "base64Decimals": ("base64_decimals", _truth),
    "decimalComma": ("decimal_comma", _truth),
    "charset": ("charset", _text),
    "timeZone": ("time_zone", _listed),
    "timeField": ("time_field", _listed),
    "badFields": ("bad_fields", _text),
    "csvDelimiter": ("csv_delimiter", _text),
    "tagList": ("tag_list", lambda *option: tuple(_text(*option).split(";"))),
    "sampleRecords": ("sample_rows", _positive),
    "birthsLocation": ("births_location", _text),
    "includeRowNumbers": ("row_numbers", _truth),
}
_NEED_DECODE = {"schemaregistry", *map(str.lower, _DECODING)}
_OWN = {
    *_NEED_DECODE,
    *map(str.lower, _READING),
    "decode",
    "subscribe",
    "subscribepattern",
    "assign",
    "maxoffsetspertrigger",
    "startingtimestamp",
    "endingtimestamp",
    "startingoffsetsbytimestamp",
    "endingoffsetsbytimestamp",
    "startingoffsetsbytimestampstrategy",
    "groupidprefix",
}
