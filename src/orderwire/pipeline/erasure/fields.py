"""The rows and records in which a field has a value. Names are compared without regard to case."""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from decimal import Decimal, InvalidOperation

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.erasure.values import ErasedValue, is_text, variants_as_json
from orderwire.pipeline.log.arrays import as_mask, where

_PATH = b"orderwire.path"
_ENCODING = b"orderwire.encoding"
_UNION = b"orderwire.union"
_STRING = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'"""
_SCALAR = rf"{_STRING}|[^\s,:\[\]{{}}]+"
_MEMBER = re.compile(rf"({_STRING})\s*:\s*(?=(\[(?:\s*(?:{_SCALAR})\s*,?)*+|{_SCALAR}))")
"""A name and its scalar, or the scalars that begin its array. The rest may be invalid JSON."""
_LABEL_PART = r"((?:\\.|[^\\,={}])++)"
_LABEL = re.compile(rf"[{{,]{_LABEL_PART}={_LABEL_PART}(?=[,}}])")
_ESCAPED = re.compile(r"\\(.)")
_BARE = "value"
"""The field that a payload fills if it is no object."""
_UNPARSED = ValueError, RecursionError, InvalidOperation


class Match:
    """A field, such as `meta.serial`, and its value. In an array, any element may have it."""

    def __init__(self, path: str, text: str) -> None:
        self.path = path
        self._value = ErasedValue(text)
        self._names = {path.lower(), path.lower().rpartition(".")[2]}
        self._hint = _hint(self._value)
        self.was_in_payload = False
        """Whether it was found in a payload or as a tag. Such a field need not have a column."""

    def needs(self, column: pa.Field) -> bool:
        """Return whether the path begins with this column."""
        return any(True for _ in _steps(column, self.path))

    def in_columns(self, rows: pa.Table) -> Iterator[np.ndarray]:
        """Yield a mask for each column that holds the field in a type that can be compared."""
        for column, values in zip(rows.schema, rows.columns, strict=True):
            for rest in _steps(column, self.path):
                yield from self._masks(values.combine_chunks(), column, rest)

    def in_readings(self, rows: pa.Table) -> np.ndarray:
        """Return which rows of a tag table match: by their tag, its label, or their JSON text."""
        path = self.path.lower()
        is_tag = where(rows["tag"], lambda tag: path in (tag.lower(), _field_of(tag).lower()))
        self.was_in_payload |= bool(is_tag.any())
        texts = rows["text"].combine_chunks()
        is_number = self._value.is_in(rows["number"]) & as_mask(texts.is_null())
        found = where(rows["tag"], self._has_label)
        self.was_in_payload |= bool(found.any())
        found |= is_tag & is_number
        found[is_tag] |= self._in_texts(texts.filter(is_tag), "")
        payloads = pc.coalesce(texts.cast(pa.binary()), rows["bytes"])
        has_members = as_mask(pc.match_substring(payloads, ":"))
        found[has_members] |= self.in_payloads(payloads.filter(has_members), at_any_depth=True)
        return found

    def _has_label(self, tag: str) -> bool:
        """Return whether a line protocol tag has a matching label, as in `cpu.idle{host=a}`."""
        labels = ([_ESCAPED.sub(r"\1", each) for each in pair] for pair in _LABEL.findall(tag))
        wanted = self.path.lower(), self._value.text
        return any((name.lower(), value) == wanted for name, value in labels)

    def in_payloads(self, payloads: pa.ChunkedArray, *, at_any_depth: bool) -> np.ndarray:
        """Return which undecoded records match. One that is not JSON may match at any depth."""

        def contains_value(payload: bytes) -> bool:
            text = _decoded(payload)
            if self.path.lower() == _BARE and self._is_literal(text.strip()):
                return True
            if not at_any_depth:
                with suppress(*_UNPARSED):
                    return self._in_json(_parsed(text), self.path)
            return any(self._is_member(*each) for each in _MEMBER.findall(text))

        found = as_mask(pc.match_substring_regex(payloads, self._hint, ignore_case=True))
        found[found] = where(payloads.filter(found), contains_value)
        self.was_in_payload |= bool(found.any())
        return found

    def _masks(self, values: pa.Array, column: pa.Field, path: str) -> Iterator[np.ndarray]:
        """Yield a mask of the matching values for each field that `path` leads to.

        `column` is the nearest field of a struct, whose metadata also describes its elements.
        """
        kind = values.type
        metadata = column.metadata or {}
        if isinstance(kind, pa.BaseExtensionType):
            yield from self._masks(values.storage, column, path)
        elif (texts := variants_as_json(values)) is not None:
            yield self._in_texts(texts, path)
        elif pa.types.is_struct(kind):
            for field, inner in zip(kind, values.flatten(), strict=True):
                for rest in [path] if _UNION in metadata else _steps(field, path):
                    yield from self._masks(inner, field, rest)
        elif pa.types.is_map(kind):
            yield from self._in_maps(values, column, path)
        elif pa.types.is_nested(kind):
            for found in self._masks(values.flatten(), column, path):
                yield _any_element(values, found)
        elif is_text(kind) and (path or _ENCODING in metadata):
            yield self._in_texts(values, path)
        elif not path:
            yield self._value.is_in(values)

    def _in_maps(self, maps: pa.Array, column: pa.Field, path: str) -> Iterator[np.ndarray]:
        entries = maps.cast(pa.list_(pa.struct([maps.type.key_field, maps.type.item_field])))
        keys, items = entries.flatten().flatten()
        for name, rest in _splits(path):
            is_named = where(keys, lambda key: str(key).lower() == name)  # noqa: B023
            for found in self._masks(items, column, rest):
                yield _any_element(entries, found & is_named)

    def _in_texts(self, texts: pa.Array, path: str) -> np.ndarray:
        def contains_value(text: str) -> bool:
            try:
                return self._in_json(_parsed(text), path)
            except _UNPARSED:
                return not path and text == self._value.text

        found = as_mask(pc.match_substring_regex(texts, self._hint, ignore_case=True))
        found[found] = where(texts.filter(found), contains_value)
        return found if path else found | self._value.is_in(texts)

    def _in_json(self, parsed: object, path: str) -> bool:
        if isinstance(parsed, list):
            return any(self._in_json(each, path) for each in parsed)
        if not isinstance(parsed, dict):
            return not path and self._value.equals(parsed)
        return any(
            self._in_json(inner, rest)
            for name, rest in _splits(path)
            for key, inner in parsed.items()
            if key.lower() == name
        )

    def _is_member(self, name: str, values: str) -> bool:
        is_named = _unquoted(name).lower() in self._names
        return is_named and any(map(self._is_literal, re.findall(_SCALAR, values)))

    def _is_literal(self, text: str) -> bool:
        if re.fullmatch(_STRING, text):
            return _unquoted(text) == self._value.text
        with suppress(*_UNPARSED):
            if self._value.equals(_parsed(text)):
                return True
        return text == self._value.text


def _field_of(tag: str) -> str:
    """Return a tag's path without the indexes of arrays, and without its labels."""
    return re.sub(r"\[\d+\]|\{.*=.*\}$", "", tag)


def _hint(value: ErasedValue) -> str:
    """Return an expression that any JSON with the value matches, so that little is parsed."""
    text = value.text
    if value.number is not None:
        text = f"{value.number:f}".partition(".")[0]
    word = max(re.findall("[A-Za-z0-9]*", text), key=len)
    return rf"{word}|\\u00[3-7]" + (r"|\de" if value.number is not None else "")


def _splits(path: str) -> Iterable[tuple[str, str]]:
    """Return each possible first name with the rest of the path, because a name can have dots."""
    parts = path.lower().split(".") if path else []
    return [(".".join(parts[:at]), ".".join(parts[at:])) for at in range(1, len(parts) + 1)]


def _steps(column: pa.Field, path: str) -> Iterator[str]:
    """Yield the rest of a path that begins with a column's name, or with that of its field.

    A field has several columns if its values differ in type, or its names in case.
    """
    field = (column.metadata or {}).get(_PATH, b"").decode().removeprefix("$.") or column.name
    return (rest for name, rest in _splits(path) if name in (column.name.lower(), field.lower()))


def _any_element(lists: pa.Array, found: np.ndarray) -> np.ndarray:
    """Return which lists have an element that was found, given a mask of `lists.flatten()`."""
    lengths = pc.list_value_length(lists).fill_null(0).to_numpy()
    rows = np.zeros(len(lists), bool)
    rows[np.repeat(np.arange(len(lists)), lengths)[found]] = True
    return rows


def _parsed(text: str) -> object:
    return json.loads(text, parse_float=Decimal, parse_constant=Decimal, strict=False)


def _unquoted(quoted: str) -> str:
    try:
        return str(json.loads(f'"{quoted[1:-1]}"', strict=False))
    except ValueError:
        return quoted[1:-1]


def _decoded(payload: bytes) -> str:
    try:
        return payload.decode("utf-8-sig")
    except UnicodeDecodeError:
        return payload.decode("cp1252", errors="replace")
