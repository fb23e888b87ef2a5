"""Definitions and payloads, valid and hostile."""

import dataclasses
import datetime as dt
import pickle
import struct
from decimal import Decimal
from typing import Generic, TypeVar

import msgspec
import numpy as np
import pytest
from google.protobuf import descriptor_pb2, text_format
from rosbags.typesys import Stores, get_typestore

from orderwire import Schema, SchemaError
from orderwire.records.schemas import FieldType, json_text, jsonable
from orderwire.records.schemas.choice import Choice
from orderwire.records.schemas.ros2 import Ros2Types

SEPARATOR = "=" * 80 + "\n"
CDR = b"\0\1\0\0"
T = TypeVar("T")


def kinds(field: FieldType):
    if field.kind == "struct":
        return {name: kinds(each) for name, each in field.fields}
    return field.kind if field.item is None else [field.kind, kinds(field.item)]


def msg(text, name="p/msg/A"):
    return Schema(name, "cdr", "ros2msg", text.encode())


def idl(body):
    return Schema("p/msg/A", "cdr", "ros2idl", b"module p { module msg { %s }; };" % body.encode())


@pytest.mark.parametrize("little_endian", [True, False])
def test_cdr_equals_rosbags(little_endian):
    store = get_typestore(Stores.LATEST)
    new = store.types
    header = new["std_msgs/msg/Header"](new["builtin_interfaces/msg/Time"](-1, 2), "é")
    field = new["sensor_msgs/msg/PointField"]("x", 0, 7, 1)
    cloud = new["sensor_msgs/msg/PointCloud2"](
        header, 1, 2**32 - 1, [field], False, 4, 4, np.array([0, 255], np.uint8), True
    )
    payload = bytes(store.serialize_cdr(cloud, cloud.__msgtype__, little_endian=little_endian))
    schema = pickle.loads(pickle.dumps(Schema.from_ros2("sensor_msgs/PointCloud2")))
    value = schema.decode(payload)
    assert value["header"] == {"stamp": {"sec": -1, "nanosec": 2}, "frame_id": "é"}
    assert value["fields"] == [{"name": "x", "offset": 0, "datatype": 7, "count": 1}]
    assert (value["width"], value["data"], value["is_dense"]) == (2**32 - 1, b"\0\xff", True)
    assert schema.encode(jsonable(value)) == bytes(store.serialize_cdr(cloud, cloud.__msgtype__))
    assert Ros2Types().type_hash(schema.name) == store.hash_rihs01(schema.name)


def test_users_msg_and_idl_files_decode_alike(tmp_path):
    (folder := tmp_path / "p" / "msg").mkdir(parents=True)
    (folder / "A.msg").write_bytes(
        b"\xef\xbb\xbf# caf\xe9\r\nint8 lower=1\r\nB[<=2] from  # x\r\nstd_msgs/Empty e\r\n"
        b'string<=3[2] s ["=", "b"]\r\nfloat64[] f'
    )
    (folder / "B.idl").write_text(
        '#include "x.idl"\nmodule p { module msg { typedef double pair[2]; const long N = 1;'
        "enum E { X };\n"
        '@verbatim (language="comment", text="a ) // b" "\\n")\n'
        "struct B { @key octet id; pair xy; sequence<boolean, 3> on; char c[N];"
        "sequence<string<2>> s; E e; }; }; };"
    )
    schema = Schema.from_ros2("p/A", [tmp_path])
    assert schema.schema_encoding == "ros2idl"
    value = {
        "from": [{"id": 200, "xy": [1.0, 2.0], "on": [True], "c": b"a", "s": [], "e": 1}],
        "e": {},
        "s": ["", "b"],
        "f": [float("inf")],
    }
    assert schema.decode(schema.encode(jsonable(value))) == value
    assert kinds(schema.field_type())["from"][1]["c"] == "bytes"
    with pytest.raises(SchemaError, match="unknown ROS 2 type p/msg/B, which p/msg/A uses"):
        Schema.from_ros2("p/A", folder / "A.msg")


def test_the_events_of_a_service():
    schema = msg("int64 a\n---\nint64 sum\n", "p/srv/Add_Event")
    assert schema.decode(schema.encode({"response": [{"sum": 3}]}))["response"] == [{"sum": 3}]


def doubling(levels):
    links = "".join(f"{SEPARATOR}MSG: p/T{n}\nT{n + 1} a\nT{n + 1} b\n" for n in range(levels))
    return f"T0 a\n{links}{SEPARATOR}MSG: p/T{levels}\nbool end\n"


@pytest.mark.parametrize(
    ("schema", "message"),
    [
        (msg("bool a", 'p/msg/A")\nraise SystemExit #'), "not a type name"),
        (msg('x");exit(1)#/A a'), "expected a type and a field name"),
        (msg(f"B b\n{SEPARATOR}MSG: p/B:exit(1)\nbool a"), "not a type name"),
        (msg("A a"), "contains itself"),
        (msg("B b"), "lacks the definition of p/msg/B"),
        (msg("bool a\nbool a"), "two fields"),
        (idl("struct A { wchar a; };"), "wchar is not supported"),
        (msg("string[999999999] a"), "more than 2500"),
        (msg("bool[0] a"), "array length"),
        (msg(doubling(40)), "more than 50000 fields"),
        (idl('const string N = "1+exit(1)"; struct A { long a[N]; };'), "cannot use"),
        (idl("const long N = 1 << 99999999999; struct A { long a; };"), "too complex"),
        (idl(f"const long N = {'(' * 60}1{')' * 60};"), "nested brackets"),
        (idl("module m { " * 40 + "?"), "cannot use"),
        (idl("struct A { sequence<sequence<long>> a; };"), "sequences of sequences"),
        (idl("@mutable struct A { long a; };"), "extended CDR"),
        (Schema("p/msg/A", "cdr"), "no definition"),
        (Schema("A", "protobuf", "protobuf", b"\xff"), "cannot use"),
        (Schema("A", "flatbuffer", "flatbuffer", b"?"), "has encoding 'flatbuffer'"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_hostile_or_broken_definition_is_refused(schema, message):
    with pytest.raises(SchemaError, match=message):
        schema.decoder()


def test_names_never_reach_generated_code():
    schema = msg("bool None\nbool self\nbool exit")
    assert schema.decode(CDR + b"\1\0\1") == {"None": True, "self": False, "exit": True}


@pytest.mark.parametrize("payload", [b"", CDR, CDR + struct.pack("<I", 2**32 - 1), CDR + bytes(40)])
def test_a_bad_payload(payload):
    with pytest.raises(SchemaError, match="not a valid 'p/msg/A'"):
        msg("string[] a").decode(payload)


@pytest.mark.parametrize("value", [[], {"b": 1}, {"a": [256, 0]}, {"a": [1]}, {"a": [1.5, 0]}])
def test_a_bad_value(value):
    with pytest.raises(SchemaError, match="not a valid 'p/msg/A'"):
        msg("uint8[2] a").encode(value)


ORDER = """file { name: "o.proto" package: "shop" syntax: "proto3"
  dependency: ["google/protobuf/timestamp.proto", "google/protobuf/duration.proto"]
  enum_type { name: "State" value { name: "NEW" number: 0 } }
  message_type { name: "Order" oneof_decl { name: "by" }
    nested_type { name: "TagsEntry" options { map_entry: true }
      field { name: "key" number: 1 type: TYPE_BOOL }
      field { name: "value" number: 2 type: TYPE_BYTES } }
    field { name: "id" number: 1 type: TYPE_UINT64 }
    field { name: "at" number: 2 type_name: ".google.protobuf.Timestamp" }
    field { name: "ttl" number: 3 type_name: ".google.protobuf.Duration" }
    field { name: "states" number: 4 label: LABEL_REPEATED type_name: "State" }
    field { name: "tags" number: 5 label: LABEL_REPEATED type_name: "TagsEntry" }
    field { name: "parent" number: 6 type_name: "Order" }
    field { name: "card" number: 7 type: TYPE_STRING oneof_index: 0 } } }"""


def test_protobuf_from_a_descriptor_set():
    definition = text_format.Parse(ORDER, descriptor_pb2.FileDescriptorSet()).SerializeToString()
    schema = Schema.from_descriptor_set(definition, "shop.Order")
    empty = dict.fromkeys(("at", "ttl", "parent", "card")) | {"id": 0, "states": [], "tags": {}}
    assert schema.decode(b"") == empty
    value = {
        "id": 2**64 - 1,
        "at": dt.datetime(1969, 1, 2, 3, 4, 5, 6, dt.UTC),
        "ttl": dt.timedelta(seconds=-10, microseconds=-5),
        "states": ["NEW", "7"],
        "tags": {True: b"\xff"},
        "parent": empty,
        "card": "",
    }
    assert schema.decode(schema.encode(msgspec.json.decode(json_text(value)))) == value
    assert list(kinds(schema.field_type()).values()) == [
        *("uint64", "timestamp", "duration", ["list", "string"], ["map", "bytes"], "json", "string")
    ]
    with pytest.raises(SchemaError, match=r"it defines shop\.Order"):
        Schema.from_descriptor_set(definition, "Order")


class Box(msgspec.Struct, Generic[T], rename="camel"):
    the_item: T


@dataclasses.dataclass
class Event:
    at: dt.datetime | None
    times: dict[str, list[dt.time]]
    boxes: tuple[Box[dt.datetime], ...]
    label: Box[str]
    day: dt.date
    price: Decimal
    blob: bytes
    either: int | str
    parent: "Event | None"


def test_the_schema_of_a_dataclass_identifies_what_json_writes_as_text():
    assert kinds(Schema.from_type(Event).field_type()) == {
        "at": "timestamp",
        "times": ["map", ["list", "time"]],
        "boxes": ["list", {"theItem": "timestamp"}],
        "label": {"theItem": "string"},
        "day": "date",
        "price": "decimal",
        "blob": "bytes",
        "either": "json",
        "parent": "json",
    }


@pytest.mark.parametrize(
    ("fields", "body", "spare"),
    [
        ("float64[] a", bytes(4), 4),
        ("float64[] a\nint64[] b", bytes(8), 8),
        ("wstring a", bytes(4), 4),
        ("int32 n\nfloat64[] a", bytes(8), 0),
        ("float32[] a", bytes(4), 0),
    ],
)
def test_only_the_spare_bytes_of_ros_are_accepted(fields, body, spare):
    schema = msg(fields)
    for count in range(16):
        payload = CDR + body + b"\xff" * count
        if count < 4 or count == spare:
            assert schema.decode(payload) == schema.decode(CDR + body)
        else:
            with pytest.raises(SchemaError, match=f"{count} bytes follow its last field"):
                schema.decode(payload)


@pytest.mark.parametrize("actual", [0, 1])
def test_a_choice_stays_open_while_spare_bytes_may_be_a_field(actual):
    versions = [msg("float64[] a"), msg("float64[] a\nint32 n")]
    choice = Choice(versions)
    choice.check(CDR + bytes(8))
    assert (choice.schema, choice.is_settled) == (versions[1], False)
    choice.check(versions[actual].encode({"a": [1.0]}))
    assert (choice.schema, choice.is_settled) == (versions[actual], True)
