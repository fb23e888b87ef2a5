"""Kafka requests of every API and version, the Produce fast path, and record batches."""

import types
import typing

import msgspec

from orderwire.broker.wire.batch import COMPRESSION_MASK, HEADER_BYTES, walk
from orderwire.broker.wire.compression import Compression
from orderwire.broker.wire.record_scan import timestamp_range
from orderwire.broker.wire.records import KafkaRecord, build_batch, records_of_batch
from orderwire.broker.wire.single_produce import read_single_produce
from orderwire.kafka.apis import API_BY_KEY, APIS, ApiKey
from orderwire.kafka.generated import headers


def filled(kind):
    """msgspec cannot inspect the generated types, which have unions of buffers."""
    if typing.get_origin(kind) in (types.UnionType, typing.Union):
        return filled(typing.get_args(kind)[0])
    if typing.get_origin(kind):
        return [filled(typing.get_args(kind)[0])]
    if issubclass(kind, msgspec.Struct):
        return kind(**{field.name: filled(field.type) for field in msgspec.structs.fields(kind)})
    return {int: 1, float: 1.0, bool: True, str: "name"}.get(kind, bytes(range(16)))


def seeds():
    for api in APIS:
        request = filled(next(iter(typing.get_type_hints(api.encode_request).values())))
        if api.key == ApiKey.PRODUCE:
            request = msgspec.structs.replace(request, transactional_id=None)
        for version in range(api.oldest, api.newest + 1):
            header = headers.RequestHeader(api.key, version, 7, "client")
            encoded = headers.encode_request_header(header, api.request_header_version(version))
            yield encoded + api.encode_request(request, version)
    for compression in Compression:
        records = [KafkaRecord(b"value", b"key", 5, (("name", b"x"),)), KafkaRecord(None)]
        yield b"\xff" + build_batch(records, compression=compression)
    yield b"\xff" + build_batch([KafkaRecord(b"v")] * 40)


def parse(data):
    view = memoryview(data)
    api, version = API_BY_KEY.get(int.from_bytes(data[:2])), int.from_bytes(data[2:4])
    if api is None:
        for at, batch in walk(view[1:]):
            if not batch.attributes & COMPRESSION_MASK:
                body = data[1 + at + HEADER_BYTES : 1 + at + batch.size_bytes]
                timestamp_range(body, batch.count, batch.base_timestamp)
            list(records_of_batch(view[1:], at))
        return
    _, at = headers.decode_request_header(view, 0, api.request_header_version(version))
    single = api.key == ApiKey.PRODUCE and read_single_produce(view, at, version)
    request, end = api.decode_request(view, at, version)
    assert end <= len(data)
    if single:
        assert single[-1] == request.topic_data[0].partition_data[0].records
