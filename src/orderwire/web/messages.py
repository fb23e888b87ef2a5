"""The message browser. It assigns itself a partition, joins no group and commits nothing."""

import codecs
import re
import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Annotated, Any, Literal

import msgspec
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from orderwire.kernel import LocalProtocolError
from orderwire.web.cluster import REQUEST_S, Client
from orderwire.web.polling import Row, UnavailableError

PAGE_MESSAGES = 25
READ_S = 20.0
VALUE_BYTES_MAX = 16 << 10
FIELD_BYTES_MAX = 1 << 10
"""How much of a value, and of a key or header, is shown."""
HEADERS_MAX = 64

_CONTROLS = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """The messages to read."""

    topic: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9._-]{1,249}$")]
    partition: Annotated[int, msgspec.Meta(ge=0, lt=2**31)] = 0
    start: Literal["latest", "earliest", "offset", "time", "before"] = "latest"
    at: Annotated[int, msgspec.Meta(ge=0, lt=2**62)] = 0
    """An offset, or milliseconds since the Unix epoch."""
    isolation: Literal["read_uncommitted", "read_committed"] = "read_uncommitted"


class _Partition:
    def __init__(self, client: Client, selection: Selection) -> None:
        self._consumer = client.api
        self._key = topic, index = selection.topic, selection.partition
        self._deadline = time.monotonic() + READ_S
        found = client.metadata(topic).topics[topic]
        if found.error is not None:
            raise LocalProtocolError(f"cannot read topic {topic!r}: {found.error.str()}")
        self.count = len(found.partitions)
        if index not in found.partitions:
            raise LocalProtocolError(
                f"topic {topic!r} has no partition {index}; the last one is {self.count - 1}"
            )
        if found.partitions[index].leader < 0:
            raise UnavailableError(f"partition {topic}-{index} is offline")
        self.start, self.end = self._consumer.get_watermark_offsets(
            TopicPartition(topic, index), REQUEST_S
        )

    def offset_at(self, time_ms: int) -> int:
        wanted = [TopicPartition(*self._key, time_ms)]
        (found,) = self._consumer.offsets_for_times(wanted, REQUEST_S)
        if found.error is not None:
            raise KafkaException(found.error)
        return int(self.end if found.offset < 0 else found.offset)

    def read(self, start: int, end: int) -> Iterator[Any]:
        if start >= end:
            return
        self._consumer.assign([TopicPartition(*self._key, start)])
        while time.monotonic() < self._deadline:
            if (message := self._consumer.poll(0.1)) is None:
                continue
            if (error := message.error()) is None:
                if message.offset() < end:
                    yield message
                if message.offset() >= end - 1:
                    return
            elif error.code() == KafkaError._PARTITION_EOF:
                return
            elif error.code() != KafkaError.GROUP_AUTHORIZATION_FAILED:  # no group is needed
                raise KafkaException(error)
        raise UnavailableError(f"reading from offset {start} timed out after {READ_S:g} s")

    def last(self, end: int) -> list[Row]:
        """Return the page before `end`. Compaction and transactions leave gaps in the offsets."""
        rows: list[Row] = []
        span = PAGE_MESSAGES
        while len(rows) < PAGE_MESSAGES and end > self.start:
            start = max(self.start, end - span)
            rows[:0] = deque(map(_row, self.read(start, end)), PAGE_MESSAGES - len(rows))
            end, span = start, 4 * span
        return rows


@contextmanager
def _opened(settings: Mapping[str, Any], selection: Selection) -> Iterator[_Partition]:
    reading = {
        "group.id": "orderwire-console",  # required, but never joined
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "earliest",
        "fetch.wait.max.ms": 20,
        "queued.max.messages.kbytes": 4_096,
        "isolation.level": selection.isolation,
    }
    client = Client(Consumer, {**settings, **reading})
    try:
        yield _Partition(client, selection)
    except KafkaException as error:
        raise UnavailableError(
            f"cannot read {selection.topic}-{selection.partition}: {error.args[0].str()}"
        ) from None
    finally:
        client.api.close()


def read_page(settings: Mapping[str, Any], selection: Selection) -> Row:
    """Return a page of messages in offset order. Blocks. Raises OrderwireError."""
    with _opened(settings, selection) as partition:
        at = partition.offset_at(selection.at) if selection.start == "time" else selection.at
        at = {"earliest": partition.start, "latest": partition.end}.get(selection.start, at)
        at = min(max(at, partition.start), partition.end)
        if selection.start in ("latest", "before"):
            rows = partition.last(at)
        else:
            rows = list(map(_row, islice(partition.read(at, partition.end), PAGE_MESSAGES)))
        bounds = {"start": partition.start, "end": partition.end}
        return {"rows": rows, "at": at, "partitions": partition.count, **bounds}


def read_value(settings: Mapping[str, Any], selection: Selection) -> bytes:
    """Return the whole value at offset `selection.at`. Blocks. Raises OrderwireError."""
    with _opened(settings, selection) as partition:
        at = selection.at
        for message in partition.read(max(at, partition.start), min(at + 1, partition.end)):
            return message.value() or b""
    raise LocalProtocolError(f"{selection.topic}-{selection.partition} has no offset {at}")


def _row(message: Any) -> Row:
    try:
        headers = message.headers() or []
    except (UnicodeDecodeError, SystemError):
        headers = [("(a header name is not UTF-8)", None)]
    time_ms = message.timestamp()[1]
    return {
        "offset": message.offset(),
        "time_ms": time_ms if time_ms >= 0 else None,
        "key": _preview(message.key(), FIELD_BYTES_MAX),
        "value": _preview(message.value(), VALUE_BYTES_MAX),
        "header_count": len(headers),
        "headers": [
            (name[:FIELD_BYTES_MAX], _preview(value, FIELD_BYTES_MAX))
            for name, value in headers[:HEADERS_MAX]
        ],
    }


def _preview(data: bytes | None, limit: int) -> Row | None:
    """Return the first bytes as text if they are printable UTF-8, otherwise as hex."""
    if data is None:
        return None
    head = data[:limit]
    preview = {"size": len(data), "shown": len(head)}
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(head, final=len(data) <= limit)
    except UnicodeDecodeError:
        text = None
    return preview | (
        {"hex": head.hex()} if text is None or _CONTROLS.search(text) else {"text": text}
    )
