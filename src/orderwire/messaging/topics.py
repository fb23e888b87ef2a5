"""A topic and its qualities of service."""

from collections.abc import Callable
from typing import Any, Literal

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.patterns import Pattern, split_levels
from orderwire.messaging.qos import Order, SelectiveTotal
from orderwire.messaging.serialization import codec_for, schema_for
from orderwire.records.durability import Durability, Persistent, Volatile
from orderwire.records.schemas import Schema

SCHEMA_BYTES_MAX = 768 << 10
"""A schema must fit one control message and one Kafka record."""

Encode = Callable[[Any], bytes]
Decode = Callable[[bytes], Any]


class Topic(msgspec.Struct, frozen=True):
    """A topic name with its ordering guarantee and optional serialisation.

    Raises:
        LocalProtocolError: A field is invalid.
    """

    name: str
    """Slash-separated levels, such as `chat/room`: up to 255 bytes, without spaces or `*`.

    With `Persistent(kafka_topic=...)` it may be a pattern, such as `plant/**`. One writer then
    serves all matching topics, and each write names its topic as `key=`.
    """
    order: Order
    """The ordering guarantee."""
    encode: Encode | None = None
    """Converts a written value to bytes. Without it, writers accept only bytes-like values."""
    decode: Decode | None = None
    """Converts received bytes to `Sample.data`. Without it, readers return bytes."""
    type: Any = None
    """Sets `encode`, `decode` and `schema`. A dataclass, `msgspec.Struct`, pydantic model,
    `TypedDict` or union such as `Deposit | Withdraw` travels as JSON, a generated message class as
    Protobuf, and `numpy.ndarray` as `.npy`. Writing a value that does not fit the type, or that
    readers would not receive whole, raises `PayloadTypeError`.
    """
    durability: Durability = Volatile()
    """Which samples late readers receive: `Volatile`, `TransientLocal` or `Persistent`."""
    slow_member: Literal["auto", "block", "drop"] = "auto"
    """What a writer does when a destination's send buffer is full. `"block"` raises
    `BufferFullError`. `"drop"` drops messages for that member, and `Writer.drain` never waits.
    `"auto"` drops only if the writer pauses between writes and another member keeps up; the next
    `Writer.flush` then raises `MessagesDroppedError`. Otherwise it blocks.
    """
    schema: Schema | None = None
    """Describes the payloads, in up to 768 KiB. Readers get it as `Sample.schema`, and the log
    keeps it. Payloads are not checked against it.
    """

    def __post_init__(self) -> None:
        split_levels(self.name, "topic name")
        if "*" in self.name:
            if not (isinstance(self.durability, Persistent) and self.durability.kafka_topic):
                raise LocalProtocolError(
                    f"topic name {self.name!r} has a wildcard: only readers may use '*' and '**', "
                    "and writers with Persistent(kafka_topic=...)"
                )
            if isinstance(self.order, SelectiveTotal):
                raise LocalProtocolError(
                    f"the pattern {self.name!r} cannot be written with SelectiveTotal; use another "
                    "order, or one topic with keys"
                )
            Pattern(self.name)
        if not isinstance(self.order, Order):
            raise LocalProtocolError(
                f"order={self.order!r} of topic {self.name!r} must be Unordered(), Fifo(),"
                " DeltaCausal(lifetime_ms=…), Published(algorithm=…) or SelectiveTotal()"
            )
        if not isinstance(self.durability, Durability) or type(self.durability) is Durability:
            raise LocalProtocolError(
                f"durability={self.durability!r} of topic {self.name!r} must be Volatile(), "
                "TransientLocal(depth=…) or Persistent()"
            )
        if self.slow_member not in ("auto", "block", "drop"):
            raise LocalProtocolError(
                f"slow_member={self.slow_member!r} of topic {self.name!r} must be 'auto', 'block' "
                "or 'drop'"
            )
        if self.slow_member == "drop" and isinstance(self.order, SelectiveTotal):
            raise LocalProtocolError(
                f"slow_member='drop' of topic {self.name!r} is not possible with SelectiveTotal, "
                "which delivers to all destinations; leave it out"
            )
        if self.type is not None:
            encode, decode = codec_for(self.type)
            if self.encode not in (None, encode) or self.decode not in (None, decode):
                raise LocalProtocolError(
                    f"topic {self.name!r} takes either type=, or encode= and decode=, but not both"
                )
            msgspec.structs.force_setattr(self, "encode", encode)
            msgspec.structs.force_setattr(self, "decode", decode)
            if self.schema not in (None, schema := schema_for(self.type)):
                raise LocalProtocolError(
                    f"topic {self.name!r} takes either type= or schema=, but not both"
                )
            msgspec.structs.force_setattr(self, "schema", schema)
        if not isinstance(self.schema, Schema | None):
            raise LocalProtocolError(
                f"schema= of topic {self.name!r} must be an orderwire.Schema, got "
                f"{type(self.schema).__name__}; for a class, use type="
            )
        if self.schema and (size := len(msgspec.msgpack.encode(self.schema))) > SCHEMA_BYTES_MAX:
            raise LocalProtocolError(
                f"the schema of topic {self.name!r} has {size} bytes, at most {SCHEMA_BYTES_MAX}; "
                "remove its comments, source information or unused types"
            )
        for what, function in (("encode", self.encode), ("decode", self.decode)):
            if function is not None and not callable(function):
                raise LocalProtocolError(
                    f"{what}={function!r} of topic {self.name!r} must be a function of the data"
                )
