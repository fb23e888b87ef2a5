"""Serves samples to Foxglove over its WebSocket protocol."""

import asyncio
from collections import OrderedDict
from typing import Any

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.messaging.control import TOPICS_MAX
from orderwire.net.addresses import join_address
from orderwire.participant import Sample
from orderwire.recorder.adapter import Adapter, Selection, is_last_value
from orderwire.recorder.inbound import Inbound
from orderwire.records.schemas import FieldType, Schema, SchemaError

LAST_VALUES_BYTES_MAX = 64 << 20
RESEND_PAUSE_S, RESEND_BYTES_MAX = 0.01, 128 << 10
"""Last values are sent in steps, since the library does not report how full a backlog is."""
_RESEND_STEPS = 8
"""Steps that fit into a client's backlog."""
_ENTRY_BYTES = 1_024
_BINARY = ("protobuf", "cdr", "ros1", "flatbuffer")
"""The encodings that Foxglove decodes, given a definition."""
_JSON_TYPES = {"bool": "boolean", "float32": "number", "float64": "number"}
_BYTES = {"type": "string", "contentEncoding": "base64"}
_WRAPPED = Schema(
    "orderwire.Payload",
    "json",
    "jsonschema",
    msgspec.json.encode(
        {"type": "object", "properties": {"text": {"type": "string"}, "data": _BYTES}}
    ),
)
_OBJECT = Schema("orderwire.Json", "json", "jsonschema", b"")
_check_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class FoxgloveAdapter(Adapter):
    """Advertises one channel per topic and schema, when its first sample arrives."""

    def __init__(self, topics_out: Selection, host: str, port: int, backlog: int) -> None:
        """Start the server. Raises OSError."""
        import foxglove
        from foxglove.websocket import ServerListener

        super().__init__(Selection(()), topics_out)
        self.holds_writers = False
        self._sdk: Any = foxglove
        self._context = foxglove.Context()
        self._channels: dict[tuple[str, Schema], Any] = {}
        self._last: OrderedDict[tuple[int, str, bytes | None], tuple[Any, bytes, int]] = (
            OrderedDict()
        )
        self._last_bytes = 0
        self._requested: OrderedDict[tuple[int, str, bytes | None], None] = OrderedDict()
        """The last values that a new subscriber still lacks."""
        self._subscribed = asyncio.Event()
        self._step_messages = max(1, backlog // _RESEND_STEPS)
        loop, resend = asyncio.get_running_loop(), self._resend

        class Listener(ServerListener):
            def on_subscribe(self, client: Any, channel: Any) -> None:
                loop.call_soon_threadsafe(resend, channel.id)

        try:
            self._server = foxglove.start_server(
                name="Orderwire",
                host=host,
                port=port,
                context=self._context,
                server_listener=Listener(),
                message_backlog_size=backlog,
            )
        except (RuntimeError, OSError) as error:
            raise OSError(
                f"cannot listen on {join_address(host, port)}: {error}; choose another --port"
            ) from None
        self.port = self._server.port
        self.report.set_connected("foxglove", True)

    def close(self) -> None:
        """Disconnect the clients."""
        self._server.stop()

    async def run(self, inbound: Inbound) -> None:
        """Send last values to new subscribers. Clients cannot publish."""
        while True:
            await self._subscribed.wait()
            count = size = 0
            while self._requested and count < self._step_messages and size < RESEND_BYTES_MAX:
                channel, data, time_ns = self._last[self._requested.popitem(last=False)[0]]
                channel.log(data, log_time=time_ns)
                count, size = count + 1, size + len(data)
            if not self._requested:
                self._subscribed.clear()
            await asyncio.sleep(RESEND_PAUSE_S * max(1, size // RESEND_BYTES_MAX))

    async def send(self, sample: Sample) -> None:
        """Pass a sample to the subscribed clients. A slow client misses the oldest ones."""
        schema, data = _presentable(sample.schema, sample.data)
        if (channel := self._channels.get((sample.topic, schema))) is None:
            if len(self._channels) == TOPICS_MAX:
                text = f"more than {TOPICS_MAX} topics; select fewer with --out"
                self.report.drop("out", "too_many_topics", text)
                return
            channel = self._channels[sample.topic, schema] = self._channel(sample.topic, schema)
        time_ns = max(0, sample.stamp)
        channel.log(data, log_time=time_ns)
        self.report.events["out", "forwarded"] += 1
        if is_last_value(sample):
            self._keep((channel.id(), sample.source, sample.key), (channel, data, time_ns))

    def _channel(self, topic: str, schema: Schema) -> Any:
        encoding, definition = schema.schema_encoding, schema.definition
        if schema.encoding == "json":
            encoding, definition = "jsonschema", _inlined(schema)
        described = self._sdk.Schema(name=schema.name or topic, encoding=encoding, data=definition)
        return self._sdk.Channel(
            topic, schema=described, message_encoding=schema.encoding, context=self._context
        )

    def _keep(self, key: tuple[int, str, bytes | None], value: tuple[Any, bytes, int]) -> None:
        if (before := self._last.pop(key, None)) is not None:
            self._last_bytes -= _ENTRY_BYTES + len(before[1])
        self._last[key] = value
        self._requested.pop(key, None)
        self._last_bytes += _ENTRY_BYTES + len(value[1])
        while self._last_bytes > LAST_VALUES_BYTES_MAX:
            oldest, (_, data, _) = self._last.popitem(last=False)
            self._last_bytes -= _ENTRY_BYTES + len(data)
            self._requested.pop(oldest, None)
            self.report.warn("last values exceed 64 MiB; new clients miss the oldest ones")

    def _resend(self, number: int) -> None:
        """The library cannot address one client, so earlier subscribers get these again."""
        self._requested.update((key, None) for key in self._last if key[0] == number)
        self._subscribed.set()


def _presentable(schema: Schema | None, data: bytes) -> tuple[Schema, bytes]:
    """Wrap a payload that Foxglove could not show in a JSON object."""
    if schema is not None and schema.encoding in _BINARY and schema.schema_encoding:
        return schema, data
    try:
        _check_object(data)
    except UNREADABLE:
        try:
            return _WRAPPED, msgspec.json.encode({"text": data.decode()})
        except UnicodeDecodeError:
            return _WRAPPED, msgspec.json.encode({"data": data})
    return schema if schema is not None and schema.encoding == "json" else _OBJECT, data


def _inlined(schema: Schema) -> bytes:
    """Foxglove's JSON Schemas have no references or unions. Without one it shows any object."""

    def describe(field: FieldType) -> dict[str, Any]:
        if field.kind in ("struct", "map", "json"):
            return {"type": "object", "properties": {n: describe(t) for n, t in field.fields}}
        if field.item is not None:
            return {"type": "array", "items": describe(field.item)}
        if field.kind == "bytes":
            return _BYTES
        return {"type": "integer" if "int" in field.kind else _JSON_TYPES.get(field.kind, "string")}

    try:
        root = schema.field_type()
    except SchemaError:
        return b""
    return msgspec.json.encode(describe(root)) if root.fields else b""
