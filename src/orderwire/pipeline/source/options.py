"""Options of the data source: those of Spark's Kafka connector by name, plus a few of its own."""

import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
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


_DECODING = {
    "schema",
    "schemaregistry",
    "schemafile",
    "keyschemafile",
    "messagetype",
    "unframed",
    "decodekeys",
    "types",
    "declaredonly",
    "epochunit",
    "base64decimals",
    "decimalcomma",
    "charset",
    "timezone",
    "timefield",
    "badfields",
    "csvdelimiter",
    "taglist",
    "samplerecords",
    "birthslocation",
    "includerownumbers",
}
_OWN = {
    *_DECODING,
    "topics",
    "exclude",
    "decode",
    "subscribe",
    "startingoffsets",
    "endingoffsets",
    "maxoffsetspertrigger",
    "minpartitions",
    "failondataloss",
    "checkcorruption",
    "includeheaders",
    "includeorder",
    "kafkaconsumer.polltimeoutms",
    "fetchoffset.numretries",
    "fetchoffset.retryintervalms",
    "arrowbatchrows",
    "consumeridlems",
    "subscribepattern",
    "assign",
    "startingtimestamp",
    "endingtimestamp",
    "startingoffsetsbytimestamp",
    "endingoffsetsbytimestamp",
    "startingoffsetsbytimestampstrategy",
    "minoffsetspertrigger",
    "maxtriggerdelay",
    "maxrecordsperpartition",
    "groupidprefix",
}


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
    rows_min = _number(given, "minOffsetsPerTrigger", default=0, least=0) or 0
    starting = given.get("startingoffsets")
    return SourceOptions(
        client=tuple(sorted(client.items())),
        topics=topics,
        starting=None if starting is None else parse_wanted("startingOffsets", starting),
        ending=parse_wanted("endingOffsets", given.get("endingoffsets", "latest")),
        rows_max=_number(given, "maxOffsetsPerTrigger", default=None, least=max(1, rows_min)),
        partitions_min=_number(given, "minPartitions", default=None, least=1),
        fail_on_data_loss=_truth(given, "failOnDataLoss", default=True),
        checks_corruption=_truth(given, "checkCorruption", default=True),
        headers=_truth(given, "includeHeaders", default=False),
        order=_truth(given, "includeOrder", default=False),
        stuck_ms=_number(given, "kafkaConsumer.pollTimeoutMs", default=120_000, least=1) or 0,
        offset_retries=_number(given, "fetchOffset.numRetries", default=3, least=0) or 0,
        offset_retry_ms=_number(given, "fetchOffset.retryIntervalMs", default=10, least=0) or 0,
        batch_rows=(
            _number(given, "arrowBatchRows", 10_000, least=1, most=ARROW_BATCH_ROWS_MAX) or 0
        ),
        idle_ms=_number(given, "consumerIdleMs", default=60_000, least=0) or 0,
        pattern=pattern,
        assigned=assigned,
        starting_ms=_times(given, "starting"),
        ending_ms=_times(given, "ending"),
        unmatched_starts_at_end=strategy == "latest",
        rows_min=rows_min,
        trigger_delay_s=_seconds(given, "maxTriggerDelay", "15m"),
        task_rows_max=_number(given, "maxRecordsPerPartition", default=None, least=1),
        named=_listed(given, "topics"),
        excluded=_listed(given, "exclude"),
        decode=_decode_options(given, registry),
    )


def _decode_options(given: Mapping[str, str], registry: dict[str, str]) -> DecodeOptions | None:
    if "decode" not in given:
        if unused := sorted(_DECODING.intersection(given)) or ["schemaRegistry.*"] * len(registry):
            raise OptionError(f"option {unused[0]} needs the option decode, such as decode=json")
        return None
    if "schema" in given and not given["schema"].strip():
        raise OptionError("option schema is empty; expected fields such as 'celsius double'")
    if "schemaregistry" in given:
        registry["url"] = given["schemaregistry"]
    payload_format = given["decode"].strip().lower()
    options = DecodeOptions(
        payload_format=payload_format,
        schema=given.get("schema"),
        schema_registry=registry,
        schema_file=_files(given, "schemaFile"),
        key_schema_file=_files(given, "keySchemaFile"),
        message_type=given.get("messagetype"),
        unframed=_truth(given, "unframed", default=False),
        decode_keys=_truth(given, "decodeKeys", default=False),
        types=tuple(Path(each).absolute() for each in _listed(given, "types")),
        declared_only=_truth(given, "declaredOnly", default=False),
        epoch_unit=units_by_field(_listed(given, "epochUnit")),
        base64_decimals=_truth(given, "base64Decimals", default=False),
        decimal_comma=_truth(given, "decimalComma", default=False),
        charset=given.get("charset"),
        time_zone=_listed(given, "timeZone"),
        time_field=_listed(given, "timeField"),
        bad_fields=given.get("badfields"),
        csv_delimiter=given.get("csvdelimiter"),
        tag_list=tuple(given["taglist"].split(";")) if "taglist" in given else (),
        sample_rows=_number(given, "sampleRecords", default=100_000, least=1) or 0,
        births_location=given.get("birthslocation"),
        row_numbers=_truth(given, "includeRowNumbers", payload_format == "tags"),
    )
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
    if (text := given.get(name.lower())) is None:
        return ()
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
        return _number(given, f"{side}Timestamp", default=None, least=0, most=(1 << 63) - 1)
    example = '{"topic": {"0": MILLISECONDS}}'
    return decode(_json(given, name, dict[str, dict[int, _Natural]], example))


def _json(given: Mapping[str, str], name: str, kind: Any, example: str) -> Any:
    text = given[name.lower()]
    try:
        return msgspec.json.decode(text, type=kind)
    except UNREADABLE as error:
        raise OptionError(f"option {name}={text!r}; expected {example}: {error}") from None


def _seconds(given: Mapping[str, str], name: str, default: str) -> float:
    text = given.get(name.lower(), default)
    found = re.fullmatch(rf"(\d{{1,19}})({'|'.join(_UNIT_SECONDS)})?", text.strip().lower())
    if found is None:
        raise OptionError(f"option {name}={text!r}; expected a duration such as 500ms, 30s or 15m")
    return int(found[1]) * _UNIT_SECONDS[found[2] or "ms"]


def _number(
    given: Mapping[str, str], name: str, default: int | None, least: int, most: int = 1 << 62
) -> int | None:
    text = given.get(name.lower())
    if text is None:
        return default
    try:
        value = int(text)
    except ValueError:
        value = least - 1
    if not least <= value <= most:
        raise OptionError(f"option {name}={text!r}; expected an integer, {least} or more")
    return value


def _truth(given: Mapping[str, str], name: str, default: bool) -> bool:
    text = given.get(name.lower(), str(default)).lower()
    if text not in ("true", "false"):
        raise OptionError(f"option {name}={text!r}; expected true or false")
    return text == "true"
