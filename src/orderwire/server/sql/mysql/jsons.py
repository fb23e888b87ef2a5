"""The functions of JSON, which is how a client sees structs, arrays and maps."""

import re
from collections.abc import Callable

import pyarrow as pa
import pyarrow.types as types

from orderwire.pipeline.storage.reader.spelling import literal, quoted
from orderwire.server.sql.mysql.conversions import JSON_STRING, as_text, refusal
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.values import SqlKind, Value, condition, literal_text, unsupported

_STEP = re.compile(r'\.([A-Za-z_][A-Za-z0-9_]*)|\."([^"\\*\0-\x1f]+)"|\[([0-9]{1,9}|last)\]')
_IS_VALID = (
    # DuckDB also accepts a trailing comma, NaN, and numbers beyond a double.
    f"json_valid($0) AND NOT regexp_matches(regexp_replace($0, '{JSON_STRING}', '0', 'g'), "
    r"'(?i),\s*[\]}]|nan|inf|[0-9]e\+?0*(309|3[1-9][0-9]|[4-9][0-9]{2}|[1-9][0-9]{3})')"
)
_INVALID = failure("a text is not valid JSON; select those for which JSON_VALID is true")


def of_column(sql: str, kind: pa.DataType) -> Value:
    """Return a struct, an array or a map."""
    return Value(f"to_json({_arranged(sql, kind)})", SqlKind.JSON)


def _arranged(sql: str, kind: pa.DataType) -> str:
    """Put short keys first, as MySQL does, and make strings of the values that JSON lacks."""
    if types.is_struct(kind):
        fields = sorted(kind, key=lambda each: (len(each.name.encode()), each.name))
        parts = {quoted(it.name): _arranged(f"({sql}).{quoted(it.name)}", it.type) for it in fields}
        packed = ", ".join(f"{name} := {each}" for name, each in parts.items())
        return f"CASE WHEN {sql} IS NOT NULL THEN struct_pack({packed}) END"
    if types.is_map(kind):
        key = "CAST(e.key AS VARCHAR)"
        entry = f"{{'n': strlen({key}), 'k': {key}, 'v': {_arranged('e.value', kind.item_type)}}}"
        entries = f"list_sort(list_transform(map_entries({sql}), lambda e: {entry}))"
        return f"map_from_entries(list_transform({entries}, lambda e: row(e.k, e.v)))"
    if types.is_list(kind):
        return f"list_transform({sql}, lambda e: {_arranged('e', kind.value_type)})"
    if types.is_floating(kind):
        return f"if(isfinite({sql}), to_json({sql}), to_json(CAST(to_json({sql}) AS VARCHAR)))"
    return f"to_base64({sql})" if types.is_binary(kind) else sql


def _document(value: Value) -> str:
    if value.kind is SqlKind.JSON:
        return value.sql
    if value.kind not in (SqlKind.TEXT, SqlKind.NULL):
        raise refusal(value, "JSON")
    return fill(f"if($0 IS NULL OR {_IS_VALID}, json($0), {_INVALID})", as_text(value))


def _extract(value: Value, path: Value) -> Value:
    given = literal_text(path, "a JSON path")
    if not re.fullmatch(rf"\$(?:{_STEP.pattern})*", given):
        raise unsupported(f"the JSON path {given[:60]!r}", """write it like '$.a."b c"[0]'""")
    sql = _document(value)
    pending = "$"
    for plain, in_quotes, index in _STEP.findall(given):
        if index == "last" or (index and not int(index)):  # any value is its own only element
            element = f"json_extract($0, '$[{'#-1' if index == 'last' else 0}]')"
            template = f"if(json_type($0) = 'ARRAY', {element}, $0)"
            sql = fill(template, f"json_extract({sql}, {literal(pending)})")
            pending = "$"
        else:
            pending += f"[{index}]" if index else f'."{plain or in_quotes}"'
    return Value(f"json_extract({sql}, {literal(pending)})", SqlKind.JSON)


def _unquote(value: Value) -> Value:
    if value.kind not in (SqlKind.JSON, SqlKind.TEXT, SqlKind.NULL):
        raise refusal(value, "JSON")
    template = """if($0 LIKE '"%"', json_extract_string($0, '$'), $0)"""
    return Value(fill(template, as_text(value)), SqlKind.TEXT)


def _length(value: Value, path: Value | None = None) -> Value:
    template = (
        "CAST(CASE json_type($0) WHEN 'ARRAY' THEN json_array_length($0) "
        "WHEN 'OBJECT' THEN list_unique(json_keys($0)) ELSE if($0 IS NULL, NULL, 1) END AS BIGINT)"
    )
    return Value(
        fill(template, _extract(value, path).sql if path else _document(value)), SqlKind.INTEGER
    )


def _valid(value: Value) -> Value:
    if value.kind not in (SqlKind.JSON, SqlKind.TEXT, SqlKind.NULL):
        raise refusal(value, "JSON")
    return condition(fill(_IS_VALID, as_text(value)))


FUNCTIONS: dict[str, Callable[..., Value]] = {
    "json_extract": _extract,
    "json_length": _length,
    "json_unquote": _unquote,
    "json_valid": _valid,
}
