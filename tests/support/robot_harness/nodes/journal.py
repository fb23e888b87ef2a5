"""What the nodes have published, in files that Spark reads.

Each message type has a folder. Per process, it holds `PID.jsonl` with one line per message, and
`PID.columns` with the columns that the manual promises for the type. A top-level array of bytes,
such as an image, is represented by its SHA-1.
"""

import base64
import hashlib
import importlib
import json
import os

from rosidl_parser import definition as idl

SPARK_TYPES = {
    "boolean": "boolean",
    "double": "double",
    "float": "float",
    "int8": "tinyint",
    "int32": "int",
    "int64": "bigint",
    "octet": "smallint",
    "uint8": "smallint",
    "uint16": "int",
    "uint32": "bigint",
}
_encode = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode


def message_class(name):
    module, _, kind = name.replace("/", ".").rpartition(".")
    if "_" in kind:  # a part of an action or a service
        whole = getattr(importlib.import_module(module), kind.partition("_")[0])
        module = whole.__module__
    return getattr(importlib.import_module(module), kind)


def fields(kind):
    return zip(kind.get_fields_and_field_types(), kind.SLOT_TYPES, strict=True)


def to_dict(message, is_top=True):
    return {
        name: field_value(getattr(message, name), slot, is_top)
        for name, slot in fields(type(message))
    }


def field_value(value, slot, is_top=False):
    if _is_binary(slot):
        if is_top:
            return hashlib.sha1(value).hexdigest()
        return base64.b64encode(bytes(value)).decode()
    if hasattr(value, "tolist"):
        return value.tolist()
    if isinstance(slot, idl.AbstractNestedType):
        return [field_value(item, slot.value_type) for item in value]
    if isinstance(slot, idl.NamespacedType):
        return to_dict(value, is_top=False)
    return ord(value) if isinstance(value, bytes) else value


def _is_binary(slot):
    item = getattr(slot, "value_type", None)
    return isinstance(item, idl.BasicType) and item.typename in ("uint8", "octet")


def _spark_type(slot):
    if _is_binary(slot):
        return "binary"
    if isinstance(slot, idl.AbstractNestedType):
        return f"array<{_spark_type(slot.value_type)}>"
    if isinstance(slot, idl.NamespacedType):
        kind = message_class("/".join(slot.namespaced_name()))
        members = ",".join(f"{name}:{_spark_type(each)}" for name, each in fields(kind))
        return f"struct<{members}>"
    return "string" if isinstance(slot, idl.AbstractString) else SPARK_TYPES[slot.typename]


class Journal:
    """The files of one process. `close` also writes each publisher's count."""

    def __init__(self, folder):
        self._folder = folder
        self._files = {}
        self._logs = []

    def open(self, node, topic, kind):
        """Return the log of the node's only publisher on the topic."""
        if kind not in self._files:
            path = self._folder / kind.__name__ / f"{os.getpid()}.jsonl"
            path.parent.mkdir(parents=True, exist_ok=True)
            columns = {name: _spark_type(slot) for name, slot in fields(kind)}
            path.with_suffix(".columns").write_text(json.dumps(columns))
            self._files[kind] = path.open("w")
        [guid] = [
            bytes(each.endpoint_gid).hex()
            for each in node.get_publishers_info_by_topic(topic)
            if each.node_name == node.get_name()
        ]
        about = {"node": node.get_name(), "topic": topic, "type": kind.__name__, "guid": guid}
        self._logs.append(PublisherLog(self._files[kind], about))
        return self._logs[-1]

    def close(self):
        for file in self._files.values():
            file.close()
        publishers = [log.about | {"count": log.count} for log in self._logs]
        (self._folder / f"{os.getpid()}.publishers").write_text(json.dumps(publishers))


class PublisherLog:
    def __init__(self, file, about):
        self.about = about
        self.count = 0
        self._file = file
        self._start = f'{{"topic":"{about["topic"]}","publisher":"{about["guid"]}"'

    def add(self, entry, now_ns):
        self.count += 1
        message = _encode(entry)
        self._file.write(
            f'{self._start},"number":{self.count},"time_ns":{now_ns},"message":{message}}}\n'
        )
