"""Runs under rclpy, without a node: serializes messages of every installed type into a file.

The file is a pickle of {name: (type hash, [(payload, the value that ROS decodes from it)])}.
"""

import importlib
import json
import math
import pickle
import random
import sys
from pathlib import Path

from rclpy.serialization import deserialize_message, serialize_message
from rosidl_parser import definition as idl

SHARE = Path(sys.prefix, "share")
MARK = "mark"
"""Replaced in payloads by bytes that only a C++ node can put into a string."""
_FLOATS = [math.nan, math.inf, -math.inf, -0.0, 0.1]
_SCALARS = {
    "boolean": [False, True],
    "octet": [b"\0", b"\xff"],
    "float": [*_FLOATS, 3.4e38, 1e-45],
    "double": [*_FLOATS, sys.float_info.max, 5e-324],
    **{f"uint{bits}": [0, 1, 2**bits - 1] for bits in (8, 16, 32, 64)},
    **{f"int{bits}": [-(2 ** (bits - 1)), -1, 2 ** (bits - 1) - 1] for bits in (8, 16, 32, 64)},
}
_TEXTS = ["", "a", "NaN", 'é\n"', "🤖", MARK]


def _class(name):
    package, kind, short = name.split("/")
    importlib.import_module(f"{package}.{kind}")
    modules = (each for key, each in sys.modules.items() if key.startswith(f"{package}.{kind}._"))
    return next(getattr(each, short) for each in modules if hasattr(each, short))


def _fields(message):
    return zip(message.get_fields_and_field_types(), message.SLOT_TYPES, strict=True)


def _filled(message_class, rng, lengths):
    fields = {name: _value(kind, rng, lengths) for name, kind in _fields(message_class)}
    return message_class(**fields)


def _value(kind, rng, lengths):
    if isinstance(kind, idl.AbstractNestedType):
        length = getattr(kind, "size", min(rng.choice(lengths), getattr(kind, "maximum_size", 9)))
        return [_value(kind.value_type, rng, lengths) for _ in range(length)]
    if isinstance(kind, idl.NamespacedType):
        return _filled(_class("/".join(kind.namespaced_name())), rng, lengths)
    if isinstance(kind, idl.AbstractGenericString):
        return rng.choice(_TEXTS)
    return rng.choice(_SCALARS[kind.typename])


def _plain(value, kind=None):
    if kind is None or isinstance(kind, idl.NamespacedType):
        return {name: _plain(getattr(value, name), each) for name, each in _fields(value)}
    if isinstance(kind, idl.AbstractNestedType):
        items = [_plain(each, kind.value_type) for each in value]
        is_binary = getattr(kind.value_type, "typename", "") in ("octet", "uint8")
        return bytes(items) if is_binary else items
    if isinstance(value, bytes):
        return value[0]
    return value.item() if hasattr(value, "item") else value


def _samples(name, count):
    message_class = _class(name)
    rng = random.Random(name)
    messages = [message_class(), _filled(message_class, rng, [0])]
    messages += [_filled(message_class, rng, [0, 1, 2]) for _ in range(count)]
    payloads = list(map(serialize_message, messages))
    payloads.append(payloads[-1].replace(MARK.encode(), b"\xb0C\xe2\x82"))
    return [(each, _plain(deserialize_message(each, message_class))) for each in payloads]


def _hashes():
    for file in sorted(SHARE.glob("*/*/*.json")):
        for each in json.loads(file.read_text()).get("type_hashes", ()):
            yield each["type_name"], each["hash_string"]


if __name__ == "__main__":
    corpus = {
        name: (type_hash, _samples(name, int(sys.argv[2])))
        for name, type_hash in dict(_hashes()).items()
        if hasattr(_class(name), "SLOT_TYPES")
    }
    Path(sys.argv[1]).write_bytes(pickle.dumps((SHARE, corpus)))
