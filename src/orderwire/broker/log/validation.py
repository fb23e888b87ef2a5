"""Validates and converts a producer's batches, following the rules of Kafka's LogValidator."""

from struct import pack_into

from crc32c import crc32c

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.log.empty import is_compacted
from orderwire.broker.log.model import UNLIMITED, LogConfig, Refused
from orderwire.broker.wire.batch import (
    COMPRESSION_MASK,
    CRC_FROM,
    HEADER_BYTES,
    LENGTH_AT,
    LENGTH_OVERHEAD,
    LOG_APPEND_TIME,
    MAGIC,
    crc_matches,
    read_header,
    walk,
)
from orderwire.broker.wire.compression import (
    UNPACKED_BYTES_MAX,
    UnpackedTooLarge,
    compress,
    decompress,
)
from orderwire.broker.wire.record_scan import NO_TIMESTAMP, record_heads, timestamp_range
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer

_CRC_AT = CRC_FROM - 4
_FLAGS_AT = CRC_FROM + 1
"""The low byte of a batch's attributes."""
_MAX_TIMESTAMP_AT = 35
_LISTED_RECORDS_MAX = 10_000
"""The invalid records of a larger batch are not listed, to bound the time and the response."""
_UNPACKS_TOO_LARGE = Refused(
    ErrorCode.MESSAGE_TOO_LARGE,
    f"the records decompress to more than {UNPACKED_BYTES_MAX} bytes; send smaller batches",
)


class Validator:
    """Validates the batches of one append, which share a limit on decompressed bytes."""

    __slots__ = ("_append_ms", "_earliest", "_keyed", "_latest", "_unpacked_left")

    def __init__(self, config: LogConfig, now_ms: int) -> None:
        latest = now_ms + config.timestamp_after_max_ms
        self._latest = latest if latest < UNLIMITED else UNLIMITED
        self._earliest = now_ms - config.timestamp_before_max_ms
        self._unpacked_left = UNPACKED_BYTES_MAX
        self._append_ms = now_ms + config.clock_offset_ms if config.log_append_time else None
        self._keyed = config.cleanup_policy != "delete"

    def check(self, body: bytes, attributes: int, count: int, base_timestamp: int) -> int | Refused:
        """Check the bytes after a batch's header, and return the header's maxTimestamp."""
        if attributes & LOG_APPEND_TIME:
            return Refused(
                ErrorCode.INVALID_TIMESTAMP, "a producer must not mark a batch as LogAppendTime"
            )
        try:
            if attributes & COMPRESSION_MASK:
                body = bytes(decompress(attributes, body, self._unpacked_left))
                self._unpacked_left -= len(body)
        except UnpackedTooLarge:
            return _UNPACKS_TOO_LARGE
        except RemoteProtocolError as error:
            return _invalid(error)
        try:
            oldest, newest = timestamp_range(body, count, base_timestamp, self._keyed)
        except RemoteProtocolError as error:
            return self._with_record_errors(_invalid(error), body, count, base_timestamp)
        if self._append_ms is not None:
            return self._append_ms
        if newest > self._latest:
            refused = _out_of_range(newest, "after", self._latest)
        elif oldest < self._earliest and oldest != NO_TIMESTAMP:
            refused = _out_of_range(oldest, "before", self._earliest)
        else:
            return newest
        return self._with_record_errors(refused, body, count, base_timestamp)

    def _with_record_errors(
        self, refused: Refused, body: bytes, count: int, base_timestamp: int
    ) -> Refused:
        """Name the invalid records of a well-formed batch. [KIP-467]"""
        if count > _LISTED_RECORDS_MAX:
            return refused
        try:
            heads = record_heads(body, count, base_timestamp)
        except RemoteProtocolError:
            return refused
        errors = []
        for index, (timestamp, has_key) in enumerate(heads):
            checks_time = self._append_ms is None and timestamp != NO_TIMESTAMP
            if self._keyed and not has_key:
                errors.append((index, "the record has no key, which a compacted topic requires"))
            elif checks_time and timestamp > self._latest:
                errors.append((index, _out_of_range(timestamp, "after", self._latest).message))
            elif checks_time and timestamp < self._earliest:
                errors.append((index, _out_of_range(timestamp, "before", self._earliest).message))
        if refused.error is ErrorCode.INVALID_TIMESTAMP and len(errors) == count > 1:
            return refused  # Given several record errors, clients report only INVALID_RECORD.
        return Refused(refused.error, refused.message, tuple(errors))


def _invalid(error: RemoteProtocolError) -> Refused:
    return Refused(ErrorCode.INVALID_RECORD, f"invalid record batch: {error}")


def _out_of_range(timestamp: int, side: str, limit: int) -> Refused:
    return Refused(
        ErrorCode.INVALID_TIMESTAMP,
        f"record timestamp {timestamp} is {side} {limit}; use milliseconds since 1970, check the"
        f" producer's clock, or raise the topic's message.timestamp.{side}.max.ms",
    )


def needs_recompression(records: Buffer, config: LogConfig) -> bool:
    """Whether a batch has another codec than the topic. Malformed records do not count."""
    codec = config.compression
    try:
        return codec is not None and any(
            header.attributes & COMPRESSION_MASK != codec for _, header in walk(records)
        )
    except RemoteProtocolError:
        return False


class Recompressor:
    """Converts the batches of one request, which share a limit on decompressed bytes."""

    def __init__(self) -> None:
        self._unpacked_left = UNPACKED_BYTES_MAX

    def convert(self, records: Buffer, config: LogConfig) -> bytearray | Refused:
        """Change the codec of each batch. From an invalid batch on, the log's checks decide."""
        codec = config.compression
        assert codec is not None
        out, end = bytearray(), 0
        try:
            for at, header in walk(records):
                size = header.size_bytes
                if (
                    header.magic != MAGIC
                    or size > config.max_message_bytes
                    or not crc_matches(records, at, size, header.crc)
                ):
                    break
                batch = bytearray(records[at : at + size])
                if header.attributes & COMPRESSION_MASK != codec:
                    body = decompress(header.attributes, batch[HEADER_BYTES:], self._unpacked_left)
                    self._unpacked_left -= len(body)
                    if self._unpacked_left < 0:
                        return _UNPACKS_TOO_LARGE
                    batch[HEADER_BYTES:] = compress(codec, bytes(body), config.compression_level)
                    batch[_FLAGS_AT] = batch[_FLAGS_AT] & ~COMPRESSION_MASK | codec
                    pack_into(">i", batch, LENGTH_AT, len(batch) - LENGTH_OVERHEAD)
                    set_max_timestamp(batch, 0, len(batch), header.max_timestamp)
                out += batch
                end = at + size
        except UnpackedTooLarge:
            self._unpacked_left = 0
            return _UNPACKS_TOO_LARGE
        except RemoteProtocolError as error:
            return _invalid(error)
        return out + records[end:]


def set_max_timestamp(
    data: bytearray | memoryview, at: int, end: int, timestamp: int, *, append_time: bool = False
) -> None:
    """Correct the header of the batch `data[at:end]`, including its checksum."""
    if append_time:
        data[at + _FLAGS_AT] |= LOG_APPEND_TIME
    pack_into(">q", data, at + _MAX_TIMESTAMP_AT, timestamp)
    pack_into(">I", data, at + _CRC_AT, crc32c(data[at + CRC_FROM : end]))


def stored_max_timestamp(batch: Buffer) -> int:
    """Find the largest timestamp of a stored batch whose header may lack it.

    Logs written without validation can hold such batches. Their bytes are never rewritten, so
    that replicas stay identical.
    """
    header = read_header(batch)
    if header.attributes & LOG_APPEND_TIME:
        return header.max_timestamp
    if is_compacted(header):
        return header.max_timestamp
    try:
        body = bytes(decompress(header.attributes, batch[HEADER_BYTES:]))
        return min(timestamp_range(body, header.count, header.base_timestamp)[1], UNLIMITED)
    except RemoteProtocolError:
        return max(header.base_timestamp, header.max_timestamp)
