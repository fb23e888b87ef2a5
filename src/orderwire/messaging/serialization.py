"""The encoders and decoders behind `Topic(type=...)`."""

import io
import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

from orderwire.base import LocalProtocolError, PayloadTypeError
from orderwire.base.imported import imported
from orderwire.base.parsing import UNREADABLE
from orderwire.messaging.value_checks.comparison import require_whole
from orderwire.messaging.value_checks.exactness import exactness_check
from orderwire.records.schema_topic import ARRAY
from orderwire.records.schemas.python_types.classes import (
    class_of,
    is_message_class,
    is_typed_dict,
    members_of,
)
from orderwire.records.schemas.python_types.formats import format_of, name_of
from orderwire.records.schemas.schema import Schema, is_protobuf

DTYPE_CHARACTERS_MAX = 256 << 10
"""Longest description of an array's dtype: about 10,000 fields. It bounds a reader's parsing."""
_NPY_OTHER_CHARACTERS_MAX = 4_096
"""The rest of a `.npy` header: the shape, the order and padding."""
_PROTOBUF_SAFE_DEPTH = 64
"""Protobuf parses at least this many levels of nested messages. It serializes any number."""


def codec_for(kind: Any) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return the encoder and decoder of a type. Equal types give equal, picklable results."""
    ndarray = imported("numpy", "ndarray")  # a caller that names it has imported it
    if ndarray is not None and kind is ndarray:
        return _encode_array, _decode_array
    if is_protobuf(kind):
        return _ProtobufEncoder(kind), _ProtobufDecoder(kind)
    if not all(is_message_class(class_of(each)) for each in members_of(kind)):
        raise LocalProtocolError(
            f"type={kind!r} must be a dataclass, a msgspec.Struct, a pydantic model, a union of "
            "these, a TypedDict, a Protobuf message class or numpy.ndarray; for other types, pass "
            "encode= and decode="
        )
    try:
        format_of(kind)
    except (TypeError, NameError) as error:
        raise LocalProtocolError(f"type={kind!r} cannot be decoded from JSON: {error}") from None
    return _JsonEncoder(kind), _JsonDecoder(kind)


@lru_cache(4_096)
def schema_for(kind: Any) -> Schema:
    """Return the schema of a type that `codec_for` accepts."""
    if getattr(kind, "__module__", None) == "numpy":
        return ARRAY
    try:
        return Schema.from_type(kind)
    except (TypeError, ValueError):  # such as a default value that JSON cannot hold
        return Schema(name_of(kind), "json")


def direct(decode: Callable[[bytes], Any] | None) -> Callable[[bytes], Any] | None:
    """Return an equivalent of a topic's decoder that runs no Python code, if there is one."""
    if isinstance(decode, _ProtobufDecoder):
        parse: Callable[[bytes], Any] = decode.kind.FromString
        return parse
    return format_of(decode.kind).decode if isinstance(decode, _JsonDecoder) else decode


def direct_encoder(encode: Callable[[Any], bytes] | None) -> Callable[[Any], bytes] | None:
    """Return an equivalent of a topic's encoder that is faster, but cannot be pickled."""
    if not isinstance(encode, _JsonEncoder):
        return encode
    return _json_encoder(encode.kind)


def decoder_of_views(decode: Callable[[Any], Any] | None) -> Callable[[Any], Any] | None:
    """Return the decoder of a zero-copy reader, or None if the type's values are always copies."""
    if isinstance(decode, _JsonDecoder | _ProtobufDecoder):
        return None
    if decode is None:
        return memoryview
    return _view_array if decode is _decode_array else lambda data: decode(memoryview(data))


class _JsonEncoder(msgspec.Struct, frozen=True):
    kind: Any

    def __call__(self, value: Any) -> bytes:
        return _json_encoder(self.kind)(value)


@lru_cache(4_096)
def _json_encoder(kind: Any) -> Callable[[Any], bytes]:
    members = members_of(kind)
    name = " | ".join(each.__name__ for each in members)
    to_json = format_of(kind).encode
    from_json = format_of(kind).decode
    checks = {
        dict if is_typed_dict(class_of(each)) else class_of(each): exactness_check(each)
        for each in members
    }

    def encode(value: Any) -> bytes:
        is_exact = checks.get(type(value))
        if is_exact is None and not (dict in checks and isinstance(value, dict)):
            raise _wrong_class(name, type(value), tuple(checks))
        try:
            data = to_json(value)
            # Constructors do not check field types. Fail here rather than at every reader.
            if is_exact is None or not is_exact(value):
                require_whole(value, from_json(data))
        except (TypeError, ValueError, *UNREADABLE) as error:
            hint = " (JSON writes NaN and infinity as null)" if "got `null`" in str(error) else ""
            raise PayloadTypeError(f"invalid {name}: {error}{hint}") from None
        return data

    return encode


def _wrong_class(name: str, given: type, declared: tuple[type, ...]) -> PayloadTypeError:
    message = f"the topic takes {name}, got {given.__name__}"
    if issubclass(given, declared):
        message += (
            ", a subclass that readers would not receive as such; declare "
            f"type={name} | {given.__name__}"
        )
    return PayloadTypeError(message)


class _JsonDecoder(msgspec.Struct, frozen=True):
    kind: Any

    def __call__(self, data: bytes) -> Any:
        return format_of(self.kind).decode(data)


class _ProtobufEncoder(msgspec.Struct, frozen=True):
    kind: Any

    def __call__(self, value: Any) -> bytes:
        if not isinstance(value, self.kind):
            raise PayloadTypeError(
                f"the topic takes {self.kind.__name__}, got {type(value).__name__}"
            )
        try:
            data: bytes = value.SerializeToString()
            if len(data) > 2 * _PROTOBUF_SAFE_DEPTH and _can_nest_deeply(self.kind):
                self.kind.FromString(data)  # fail here rather than at every reader
        except Exception as error:  # EncodeError for a missing required field, or DecodeError
            raise PayloadTypeError(f"invalid {self.kind.__name__}: {error}") from None
        return data


@lru_cache(4_096)
def _can_nest_deeply(kind: Any) -> bool:
    """Whether messages of this class may exceed the parser's depth limit, as recursive ones do."""
    level = {kind.DESCRIPTOR}
    for _ in range(_PROTOBUF_SAFE_DEPTH):
        if any(each.extension_ranges for each in level):
            return True
        level = {field.message_type for each in level for field in each.fields} - {None}
    return bool(level)


class _ProtobufDecoder(msgspec.Struct, frozen=True):
    kind: Any

    def __call__(self, data: bytes) -> Any:
        return self.kind.FromString(data)


def _encode_array(value: Any) -> bytes:
    import numpy as np

    # Other subclasses carry state, such as a mask or a unit, that the format would lose.
    if type(value) not in (np.ndarray, np.memmap, np.recarray):
        raise PayloadTypeError(
            f"the topic takes numpy.ndarray, got {type(value).__name__}; use numpy.asarray()"
        )
    if value.dtype.hasobject:
        raise PayloadTypeError(f"cannot send dtype {value.dtype}; use a fixed-size dtype")
    try:
        dtype = value.dtype
        version = _npy_version(dtype, dtype.str if dtype.names is None else repr(dtype.descr))
    except PayloadTypeError:
        raise
    except Exception as error:  # NumPy's header writer and parser raise many kinds
        raise PayloadTypeError(
            f"the .npy format cannot describe this array's dtype ({error!s:.200}); use NumPy's "
            "own types, field names of type str, fields in the order of their offsets "
            "(numpy.lib.recfunctions.repack_fields), and fewer than 100 levels of nesting"
        ) from None
    return _to_npy(value, version)


@lru_cache(64)
def _npy_version(dtype: Any, description: str) -> tuple[int, int]:
    """Return the oldest format version for a dtype, after checking that readers can decode it."""
    import numpy as np

    if len(description) > DTYPE_CHARACTERS_MAX:
        raise PayloadTypeError(
            f"the description of this array's dtype has {len(description)} characters, and the "
            f"limit is {DTYPE_CHARACTERS_MAX}; use fewer fields, shorter names or subarray fields"
        )
    version = (1, 0) if len(description) + _NPY_OTHER_CHARACTERS_MAX < 1 << 16 else (2, 0)
    if max(description) > "\xff":  # only version 3 has a UTF-8 header
        version = 3, 0
    _decode_array(_to_npy(np.empty(0, dtype), version))
    return version


def _to_npy(array: Any, version: tuple[int, int]) -> bytes:
    from numpy.lib.format import write_array

    buffer = io.BytesIO()
    write_array(buffer, array, version, allow_pickle=False)
    return buffer.getvalue()


def _decode_array(data: bytes) -> Any:
    from numpy.lib.format import read_array

    limit = DTYPE_CHARACTERS_MAX + _NPY_OTHER_CHARACTERS_MAX
    return read_array(io.BytesIO(data), allow_pickle=False, max_header_size=limit)


def _view_array(data: bytes | memoryview) -> Any:
    import numpy as np

    view = memoryview(data)
    start = 10 + int.from_bytes(view[8:10], "little")
    if (layout := _array_layout(bytes(view[:start]))) is None:
        array = _decode_array(bytes(view))
        array.flags.writeable = False
        return array
    shape, fortran, dtype = layout
    array = np.frombuffer(view, dtype, math.prod(shape), start)
    if not array.flags.aligned:  # only shared memory aligns its payloads
        array = array.copy()
        array.flags.writeable = False
    return array.reshape(shape, order="F" if fortran else "C")


@lru_cache(64)
def _array_layout(header: bytes) -> tuple[tuple[int, ...], bool, Any] | None:
    """Parse a `.npy` header of version 1. Arrays with other headers, or no data, are copied."""
    from numpy.lib.format import read_array_header_1_0, read_magic

    stream = io.BytesIO(header)
    if read_magic(stream) != (1, 0):
        return None
    shape, fortran, dtype = read_array_header_1_0(stream, max_header_size=len(header))
    return (shape, fortran, dtype) if dtype.itemsize and min(shape, default=1) > 0 else None
