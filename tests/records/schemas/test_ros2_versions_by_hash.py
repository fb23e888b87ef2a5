"""A type hash selects one version among files and releases, or from a node's description."""

import hashlib
import json

import pytest

from orderwire.records.schemas import SchemaError
from orderwire.records.schemas.ros2 import Ros2Types
from orderwire.records.schemas.ros2_description import TypeDescription

FLOAT, CHAR, FIXED_STRING = 10, 13, 19


def described(**fields):
    """Return acme/msg/Part in the form that ROS 2 hashes."""
    rest = {"capacity": 0, "string_capacity": 0, "nested_type_name": ""}
    listed = [{"name": name, "type": {"type_id": each, **rest}} for name, each in fields.items()]
    return {
        "type_description": {"type_name": "acme/msg/Part", "fields": listed},
        "referenced_type_descriptions": [],
    }


def hash_of(description):
    return "RIHS01_" + hashlib.sha256(json.dumps(description).encode()).hexdigest()


def write(folder, package="acme", **files):
    (folder / package).mkdir(parents=True)
    for name, text in files.items():
        (folder / package / f"{name}.msg").write_text(text)
    return folder


def test_each_version_of_a_nested_type_is_found(tmp_path):
    old = write(tmp_path / "old", Whole="Part[] parts", Part="float32 a\nfloat32 b")
    new = write(tmp_path / "new", Whole="Part[] parts", Part="float32 b\nfloat32 a")
    write(tmp_path / "truncated", Part="float3")
    both = Ros2Types([tmp_path])
    for each in Ros2Types([old]), Ros2Types([new]):
        assert both.with_hash("acme/Whole", each.type_hash("acme/Whole")) == each.schema(
            "acme/Whole"
        )
    assert both.with_hash("acme/Whole", "RIHS01_1234") is None


def test_a_file_does_not_hide_the_standard_type_from_its_hash(tmp_path):
    standard, name = Ros2Types(), "std_msgs/msg/Bool"
    types = Ros2Types([write(tmp_path, "std_msgs", Bool="int32 data")])
    assert types.with_hash(name, standard.type_hash(name)) == standard.schema(name)


def test_a_field_that_is_a_python_keyword_is_hashed_under_its_own_name(tmp_path):
    description = described(**{"from": FLOAT})
    types = Ros2Types([write(tmp_path, Part="float32 from")])
    assert (
        types.with_hash("acme/Part", hash_of(description)) == TypeDescription(description).schema()
    )


def test_a_description_that_needs_idl_keeps_its_hash():
    description = TypeDescription(described(letter=CHAR))
    assert description.type_hash == hash_of(described(letter=CHAR))
    assert description.schema().decode(b"\0\1\0\0A") == {"letter": 65}


@pytest.mark.parametrize("fields", [{"text": FIXED_STRING}, {"a\nfloat32 b": FLOAT}, {"": FLOAT}])
def test_a_description_that_no_file_can_express_is_refused(fields):
    with pytest.raises(SchemaError, match="acme/msg/Part"):
        TypeDescription(described(**fields)).schema()
