"""Converts Sparkplug B records, on an executor, to one row per metric."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.names import decode
from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats.fixed import Expanded
from orderwire.pipeline.decoding.formats.sparkplug.births import (
    NAMESPACE,
    Birth,
    BirthHistory,
    Lifecycle,
    MetricDefinition,
    SeqGap,
    event_at,
    lifecycle_of,
    origin_of,
)
from orderwire.pipeline.decoding.formats.sparkplug.payloads import (
    DATATYPES,
    ForeignPayloadError,
    may_be_tahus,
    moment,
    parse,
    properties,
    typed_value,
)
from orderwire.pipeline.decoding.formats.sparkplug.seq_gaps import by_node, gaps_of
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.source_columns import Sourced
from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.records.names import split_key
from orderwire.records.schemas import json_text

_STRING, _LONG, _BOOLEAN, _TIME = map(Kind, ("string", "long", "boolean", "timestamp"))
_UINT64 = Kind("decimal", digits=(20, 0))
METRIC = kinds.struct_of(
    {
        **dict.fromkeys(("group_id", "edge_node_id", "device_id", "message_type", "name"), _STRING),
        "timestamp": _TIME,
        "datatype": _STRING,
        "long_value": _LONG,
        "uint64_value": _UINT64,
        "double_value": Kind("double"),
        "boolean_value": _BOOLEAN,
        "string_value": _STRING,
        "timestamp_value": _TIME,
        "bytes_value": Kind("binary"),
        "json_value": kinds.JSON,
        **dict.fromkeys(("is_null", "is_historical", "is_transient"), _BOOLEAN),
        **dict.fromkeys(("properties", "metadata"), kinds.JSON),
        "error": _STRING,
        "alias": _UINT64,
        "seq": _LONG,
        **dict.fromkeys(("payload_timestamp", "birth_timestamp"), _TIME),
    }.items()
)
_COLUMNS = {
    int: "long_value",
    float: "double_value",
    bool: "boolean_value",
    str: "string_value",
    datetime: "timestamp_value",
    bytes: "bytes_value",
}
_NO_TEMPLATE = ""
_NO_FLAGS = (False, False)
"""Neither historical nor transient."""
_NAME_SHOWN_MAX = 80

_Row = dict[str, Any]


class _State(msgspec.Struct):
    """What a host application publishes, as JSON."""

    online: bool
    timestamp: int


@dataclass(frozen=True)
class MetricRows:
    """Decodes the records of one topic, which is not Sparkplug's if it has no `lifecycle`."""

    lifecycle: Lifecycle | None
    shared: dict[str, BirthHistory] | None = None
    """Instead, by name, the births and deaths in a Kafka topic that is keyed by name."""
    _by_name: dict[str, Lifecycle | None] = field(default_factory=dict)

    def _lifecycle(self, key: bytes | None) -> Lifecycle | None:
        if (shared := self.shared) is None:
            return self.lifecycle
        if (name := split_key(key)[0]) not in self._by_name:
            origin = origin_of(name)
            gaps = self._gaps.get(origin.sibling("NBIRTH"), []) if origin else []
            self._by_name[name] = lifecycle_of(origin, shared, gaps) if origin else None
        return self._by_name[name]

    @cached_property
    def _gaps(self) -> dict[str, list[SeqGap]]:
        return {node: gaps_of(node, own) for node, own in by_node(self.shared or {}).items()}

    def __call__(self, records: pa.RecordBatch) -> Expanded:
        """Return at least one row for each record, or else a reason."""
        rows: list[_Row] = []
        of_row: list[int] = []
        lossy = []
        reasons = {}
        for at, record in enumerate(records.to_pylist()):
            try:
                found, complete = self.rows_of(record)
            except UndecodableError as error:
                reasons[at] = str(error)
                continue
            lossy += [] if complete else [len(rows)]
            rows += found
            of_row += [at] * len(found)
        values = pa.array(rows, kinds.arrow_type(METRIC))
        return Expanded(values, np.array(of_row, np.int64), lossy, reasons, _sourced(values))

    def rows_of(self, record: dict[str, Any]) -> tuple[list[_Row], bool]:
        """Return a record's rows, and whether they hold all of it. Raises UndecodableError."""
        if (lifecycle := self._lifecycle(record.get("key"))) is None:
            raise ForeignPayloadError(f"the topic is not {NAMESPACE}/GROUP/TYPE/NODE[/DEVICE]")
        _, group, kind, node, device = lifecycle.origin
        shared: _Row = {
            "group_id": group and decode(group),
            "edge_node_id": decode(node),
            "device_id": device and decode(device),
            "message_type": kind,
        }
        if record["value"] is None:
            return [shared], True
        if kind == "STATE":
            return [shared | _state_row(record["value"])], True
        payload, complete = parse(record["value"])
        birth = Birth(f"{kind} messages must name their metrics and data types")
        if kind.endswith(("DATA", "CMD")):
            headers = {each["key"]: each["value"] for each in record["headers"] or ()}
            birth = lifecycle.birth_of(event_at(payload, headers, record["timestamp_ms"]))
        message = _Message(birth, complete, kind.endswith("BIRTH"))
        if payload.HasField("seq") and payload.seq < 2**63:
            shared["seq"] = payload.seq
        sent = message.time(payload, None)
        shared["payload_timestamp"] = sent
        with suppress(OverflowError):
            shared["birth_timestamp"] = moment(birth.sent_ms) if birth.sent_ms else None
        rows = [
            shared | row for row in message.rows(payload.metrics, _NO_TEMPLATE, sent, _NO_FLAGS)
        ]
        return rows or [shared | {"timestamp": sent}], message.complete


def _sourced(rows: pa.StructArray) -> Sourced:
    """Return the source times and sequence numbers of metric rows.

    Wills get no time, and commands no number. A will's timestamp is from the start of its session.
    A command's number is not the node's.
    """
    kind = rows.field("message_type")
    is_offline = pc.and_kleene(pc.equal(kind, "STATE"), pc.invert(rows.field("boolean_value")))
    is_will = pc.or_kleene(pc.equal(kind, "NDEATH"), is_offline)
    times = [pc.if_else(is_will, None, rows.field(n)) for n in ("timestamp", "payload_timestamp")]
    sequences = pc.if_else(pc.ends_with(kind, "CMD"), None, rows.field("seq"))
    nodes = pc.binary_join_element_wise(rows.field("group_id"), rows.field("edge_node_id"), "/")
    return Sourced(times, (pc.if_else(sequences.is_valid(), nodes, None), sequences))


def _state_row(value: bytes) -> _Row:
    try:
        state = msgspec.json.decode(value, type=_State)
        at = moment(state.timestamp % 2**64)
    except (*UNREADABLE, OverflowError) as error:
        raise ForeignPayloadError(f"invalid STATE message: {error}") from None
    return {"name": "online", "datatype": "Boolean", "boolean_value": state.online, "timestamp": at}


@dataclass
class _Message:
    """The metrics of one payload."""

    birth: Birth
    complete: bool
    """Whether the rows hold all of the payload."""
    is_birth: bool

    def time(self, holder: Any, default: datetime | None) -> datetime | None:
        if not holder.HasField("timestamp"):
            return default
        try:
            return moment(holder.timestamp)
        except OverflowError:  # some nodes send microseconds
            self.complete = False
            return None

    def rows(
        self,
        metrics: Iterable[Any],
        template: str,
        sent: datetime | None,
        flags: tuple[bool, bool],
    ) -> Iterator[_Row]:
        """Yield the rows of metrics. Members take the time and flags of their `template`."""
        for metric in metrics:
            alias = metric.alias if metric.HasField("alias") else None
            if metric.name:
                name = f"{template}/{metric.name}" if template else metric.name
                defined = self.birth.by_name.get(name)
            elif alias is None:
                raise ForeignPayloadError("a metric has neither a name nor an alias")
            elif defined := self.birth.by_alias.get((template, alias)):
                name = defined.name
                if defined.datatype and metric.datatype not in (0, defined.datatype):
                    raise UndecodableError(
                        f"alias {alias} has another data type than {name[:_NAME_SHOWN_MAX]!r} in "
                        "the last birth, so a later birth is missing"
                    )
            else:
                raise UndecodableError(f"alias {alias} is unknown: {self.birth.problem}")
            own = flags[0] or metric.is_historical, flags[1] or metric.is_transient
            row: _Row = {"name": name, "alias": alias, "timestamp": self.time(metric, sent)}
            row["is_historical"], row["is_transient"] = own
            number = metric.datatype or (defined.datatype if defined else 0)
            try:
                if metric.template.parameters:
                    self._type_parameters(metric.template, defined)
                row |= _value_columns(metric, number, defined.properties if defined else {})
            except (UndecodableError, ValueError) as error:
                # A missing birth can explain the error, and then the names are in doubt too.
                if not metric.datatype and (not number or number in DATATYPES):
                    why = "a later birth may be missing" if defined else self.birth.problem
                    raise UndecodableError(
                        f"metric {name[:_NAME_SHOWN_MAX]!r}: {error}; {why}"
                    ) from None
                row["error"] = str(error)
                self.complete = False
            members = () if metric.template.is_definition else metric.template.metrics
            described = metric.template.parameters or row.keys() & {
                "properties",
                "metadata",
                "error",
            }
            if self.is_birth or described or not members:
                yield row
            if members:
                yield from self.rows(members, name, row["timestamp"], own)

    def _type_parameters(self, template: Any, defined: MetricDefinition | None) -> None:
        """Fill in the missing data types of a template's parameters from the birth.

        Only a birth has to give them.
        """
        types = self.birth.parameter_types(defined, template.template_ref)
        for parameter in template.parameters:
            parameter.datatype = parameter.datatype or types.get(parameter.name, 0)


def _value_columns(metric: Any, number: int, property_types: dict[str, int]) -> _Row:
    datatype, value = typed_value(metric, number)
    row: _Row = {"datatype": datatype, "is_null": value is None}
    if datatype == "UInt64" and value is not None:
        row |= {"uint64_value": value, "long_value": value if value < 2**63 else None}
    elif type(value) in _COLUMNS:
        row[_COLUMNS[type(value)]] = value
    elif value is not None:
        row["json_value"] = json_text(_template(value) if datatype == "Template" else value)
        if may_be_tahus(datatype or "", metric.bytes):
            row["bytes_value"] = metric.bytes
    if metric.HasField("properties"):
        row["properties"] = json_text(properties(metric.properties, property_types))
    if metric.HasField("metadata"):
        row["metadata"] = json_text({f.name: each for f, each in metric.metadata.ListFields()})
    return row


def _template(template: Any) -> dict[str, Any]:
    """Describe a template. The members of an instance are rows of their own instead."""
    described = {
        "template_ref": template.template_ref or None,
        "version": template.version or None,
        "is_definition": template.is_definition,
        "parameters": {p.name: typed_value(p, p.datatype)[1] for p in template.parameters},
    }
    if template.is_definition:
        types = (typed_value(each, each.datatype)[0] for each in template.metrics)
        described["members"] = dict(zip((m.name for m in template.metrics), types, strict=True))
    return described
