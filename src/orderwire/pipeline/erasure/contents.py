"""Searches bytes and Arrow values for a text, in any spelling or type that a lake can give it."""

import base64
import json
import re
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from urllib.parse import quote, unquote

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base import names as bridged
from orderwire.base.wire import encode_varint
from orderwire.pipeline.erasure.values import ErasedValue, is_bytes, is_text, variants_as_json
from orderwire.pipeline.errors import LakeError
from orderwire.records.names import kafka_name

DECOMPRESSED_BYTES_MAX = 1 << 30
NESTING_MAX = 4
"""Levels of compression and of JSON within JSON strings."""
DISTINCT_BYTES_MIN = 4
"""A binary form with fewer different bytes would be found in any large file by coincidence."""
_CODECS = {
    b"\x1f\x8b\x08": "gzip",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"\x04\x22\x4d\x18": "lz4",
    b"BZh91AY": "bz2",
}
"""By the bytes with which their streams begin."""
_WORD = "A-Za-z0-9"
_CONTROL = rb"[\x00-\x08\x0e-\x1f]"
_ESCAPE = re.compile(r'(?:\\u[0-9A-Fa-f]{4}|\\["\\/bfnrt])+')
_EXPONENT = re.compile(rf"(?<![{_WORD}.])-?\d+(?:\.\d+)?[eE][-+]?\d{{1,3}}(?![{_WORD}])")


class SearchTexts:
    """The texts to search for. Each must be a whole word, except in binary data."""

    def __init__(self, texts: Sequence[str]) -> None:
        self._values = [ErasedValue(text) for text in texts]
        self._numbers = {_magnitude(v.number) for v in self._values if v.number is not None}
        words = b"|".join(_literal(each) for value in self._values for each in _spellings(value))
        self._words = b"(^|[^%b])(%b)([^%b]|$)" % (_WORD.encode(), words, _WORD.encode())
        forms = [_literal(each) for value in self._values for each in _binary_forms(value)]
        self._forms = b"|".join(forms)
        hints = [rb"\\|%[0-9A-Fa-f]{2}", *(b"^" + _literal(magic) for magic in _CODECS)]
        if self._numbers:
            hints.append(rb"\d[eE][-+]?\d")
        self._encoded = b"|".join(hints)

    def are_in_bytes(self, content: bytes, depth: int = 0) -> bool:
        """Return whether these bytes contain one of the texts.

        Raises LakeError or ArrowException if compressed content cannot be read.
        """
        return self._in_strings(pa.array([content], pa.large_binary()), depth)

    def are_in(self, values: pa.Array) -> bool:
        """Return whether the values or their field names, at any depth, contain one of the texts.

        Raises the same errors as `are_in_bytes`.
        """
        kind = values.type
        if isinstance(kind, pa.BaseExtensionType):
            return self.are_in(values.storage)
        if pa.types.is_dictionary(kind):
            return self.are_in(values.dictionary)
        if (texts := variants_as_json(values)) is not None and self.are_in(texts):
            return True
        if pa.types.is_struct(kind):
            if "typed_value" in kind.names and "metadata" in kind.names:
                raise LakeError("it has a shredded VARIANT column")
            names = pa.array(kind.names, pa.string())
            return any(map(self.are_in, [names, *values.flatten()]))
        if pa.types.is_nested(kind):
            return self.are_in(values.values)
        if is_text(kind) or is_bytes(kind):
            return self._in_strings(values.cast(pa.large_binary()).unique(), 0)
        if pa.types.is_integer(kind) and self._has_words(values.unique().cast(pa.string())):
            return True
        return any(value.is_in(values).any() for value in self._values)

    def _has_words(self, strings: pa.Array) -> bool:
        return _has_match(strings.cast(pa.large_binary()), self._words)

    def _in_strings(self, strings: pa.Array, depth: int) -> bool:
        if self._has_words(strings):
            return True
        if self._forms and _has_match(_matching(strings, _CONTROL), self._forms):
            return True
        encoded = _matching(strings, self._encoded).unique() if depth < NESTING_MAX else ()
        return any(self._in_encoded(each.as_py(), depth + 1) for each in encoded)

    def _in_encoded(self, content: bytes, depth: int) -> bool:
        """Undo compression or escapes, and compare the numbers that have an exponent."""
        for magic, codec in _CODECS.items():
            if content.startswith(magic):
                return self.are_in_bytes(_decompressed(content, codec), depth)
        try:
            text = content.decode()
        except UnicodeDecodeError:  # binary data has no escapes
            return False
        if self._numbers and any(_magnitude(n) in self._numbers for n in _EXPONENT.findall(text)):
            return True
        plain = unquote(_ESCAPE.sub(lambda found: json.loads(f'"{found[0]}"'), text))
        return plain != text and self.are_in_bytes(plain.encode(errors="replace"), depth)


def _magnitude(number: Decimal | str) -> Decimal:
    """Return a number without its sign, which is no part of a word. It is not rounded."""
    return Decimal(number).copy_abs()


def _spellings(value: ErasedValue) -> set[bytes]:
    """Return a text as it appears in JSON, paths, topic names and Windows' character set."""
    text = value.bytes.decode(errors="replace")
    topic = bridged.topic_name(text)
    texts = {text, json.dumps(text)[1:-1], quote(text), topic, kafka_name(topic)}
    if value.integer is not None:
        texts.add(str(value.integer))
    found = {value.bytes, base64.b64encode(value.bytes), *(each.encode() for each in texts)}
    with suppress(UnicodeEncodeError):
        found.add(text.encode("cp1252"))
    return found


def _binary_forms(value: ErasedValue) -> set[bytes]:
    """Return a value's encodings in Avro, Protobuf, CDR and the like. Any byte may adjoin them."""
    forms = {value.bytes, value.text.encode("utf-16-le", errors="replace")[:-1], *_numeric(value)}
    with suppress(ValueError):
        forms.add(base64.b64decode(value.bytes, validate=True) if len(value.bytes) >= 8 else b"")
    return {form for form in forms if len(set(form)) >= DISTINCT_BYTES_MIN}


def _numeric(value: ErasedValue) -> Iterator[bytes]:
    if value.number is not None:
        yield from (struct.pack(f"{order}d", float(value.number)) for order in "<>")
    if (integer := value.integer) is not None and 0 <= integer < 2**64:
        packed = integer.to_bytes((integer.bit_length() + 7) // 8, "big")
        yield from (packed, packed[::-1], encode_varint(integer), encode_varint(2 * integer))


def _literal(content: bytes) -> bytes:
    return b"".join(b"\\x%02x" % each for each in content)


def _matching(strings: pa.Array, pattern: bytes) -> pa.Array:
    return strings.filter(pc.match_substring_regex(strings, pattern))


def _has_match(strings: pa.Array, pattern: bytes) -> bool:
    return bool(pc.any(pc.match_substring_regex(strings, pattern)).as_py())


def _decompressed(content: bytes, codec: str) -> bytes:
    try:
        with pa.CompressedInputStream(pa.BufferReader(content), codec) as stream:
            parts = []
            size = 0
            while size <= DECOMPRESSED_BYTES_MAX and (part := stream.read(1 << 20)):
                parts.append(part)
                size += len(part)
    except OSError as error:
        raise LakeError(f"it has corrupt {codec} data: {error}") from None
    if size > DECOMPRESSED_BYTES_MAX:
        raise LakeError(f"it has {codec} data of over {DECOMPRESSED_BYTES_MAX} bytes")
    return b"".join(parts)
