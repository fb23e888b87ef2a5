"""A value that a built-in codec accepts at `write` can be decoded by every reader."""

import io
from dataclasses import dataclass
from typing import Annotated

import numpy as np
import pytest
from discovered import in_a_loop
from google.protobuf.descriptor_pb2 import DescriptorProto
from loopback import free_members
from msgspec import UNSET, Meta, UnsetType
from polling import DEADLINE_S

from orderwire import Fifo, Participant, PayloadTypeError, Topic

ARRAYS = Topic("arrays", Fifo(), type=np.ndarray)


def wide(count, prefix="field"):
    return np.dtype([(f"{prefix}{number}", "f4") for number in range(count)])


def nested(depth):
    dtype = np.dtype("u1")
    for _ in range(depth):
        dtype = np.dtype([("inner", dtype)])
    return dtype


@pytest.mark.network
@in_a_loop
async def test_an_array_with_700_fields_is_delivered():
    array, members = np.arange(1_400, dtype="f4").view(wide(700)), free_members("ana", "ben")
    async with (
        Participant("ana", members=members) as ana,
        Participant("ben", members=members) as ben,
    ):
        reader, writer = ben.reader(ARRAYS), ana.writer(ARRAYS)
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(array)
        writer.write(np.ones(1))
        np.testing.assert_array_equal((await reader.read(DEADLINE_S)).data, array, strict=True)


@pytest.mark.parametrize(
    "dtype",
    [wide(3_500), wide(2, "température"), wide(700, "温度"), nested(50), np.dtype([])],
    ids=["header above 64 KiB", "Latin-1 names", "Unicode names", "nested", "no fields"],
)
def test_structured_arrays_round_trip(dtype):
    array = np.ones((1,) * 32, dtype)
    decoded = ARRAYS.decode(ARRAYS.encode(array))
    assert (decoded.dtype, decoded.shape, decoded.tobytes()) == (
        dtype,
        array.shape,
        array.tobytes(),
    )


@pytest.mark.parametrize("dtype", ["f8", "M8[ns]", "U3", wide(3)], ids=str)
def test_ordinary_arrays_are_encoded_as_numpy_saves_them(dtype):
    array, saved = np.zeros((2, 3), dtype).T, io.BytesIO()
    np.save(saved, array)
    assert ARRAYS.encode(array) == saved.getvalue()


def test_the_longest_dtype_description_is_decoded_and_a_longer_one_is_refused():
    length = (256 << 10) - len("[('', '|u1')]")
    array = np.zeros((1,) * 32, [("n" * length, "u1")])
    assert ARRAYS.decode(ARRAYS.encode(array)).dtype == array.dtype
    with pytest.raises(PayloadTypeError, match="262145 characters, and the limit is 262144"):
        ARRAYS.encode(np.zeros(1, [("n" * (length + 1), "u1")]))


@pytest.mark.parametrize(
    "dtype",
    [
        nested(120),
        np.dtype([((object(), "name"), "u1")]),
        np.dtype({"names": ["a", "b"], "formats": ["u4", "u2"], "offsets": [0, 0]}),
        np.dtype("u1,u2")[["f1", "f0"]],
    ],
    ids=["too deep", "object as title", "overlapping fields", "reordered fields"],
)
def test_a_dtype_that_readers_cannot_decode_is_refused(dtype):
    with pytest.raises(PayloadTypeError, match="cannot describe this array's dtype"):
        ARRAYS.encode(np.zeros(1, dtype))


@pytest.mark.skipif(repr(np.str_("a")) == "'a'", reason="NumPy 1 writes these names as str")
def test_numpy_strings_as_field_names_are_refused_even_after_an_equal_dtype():
    ARRAYS.encode(np.zeros(1, [("a", "u1")]))
    with pytest.raises(PayloadTypeError, match="field names of type str"):
        ARRAYS.encode(np.zeros(1, [(np.str_("a"), "u1")]))


def test_a_protobuf_message_that_is_nested_too_deeply_is_refused():
    topic = Topic("tree", Fifo(), type=DescriptorProto)
    root = leaf = DescriptorProto()
    for _ in range(90):
        leaf = leaf.nested_type.add()
    assert topic.decode(topic.encode(root)) == root
    for _ in range(20):
        leaf = leaf.nested_type.add()
    with pytest.raises(PayloadTypeError, match="invalid DescriptorProto"):
        topic.encode(root)


@dataclass
class Reading:
    celsius: Annotated[float, Meta(ge=-273.15)]
    unit: str | UnsetType = UNSET


@dataclass
class Range:
    low: int
    high: int

    def __post_init__(self):
        if self.low > self.high:
            raise ValueError("empty range")


def test_a_dataclass_is_checked_as_its_readers_would_check_it():
    readings, ranges = (Topic("t", Fifo(), type=kind) for kind in (Reading, Range))
    for value in (Reading(1.5, "K"), Reading(1.5)):
        assert readings.decode(readings.encode(value)) == value
    for value in (Reading("warm"), Reading(-300.0), Reading(float("nan")), Reading(1.5, 7)):
        with pytest.raises(PayloadTypeError, match="invalid Reading"):
            readings.encode(value)
    changed = Range(1, 2)
    changed.low = 3
    with pytest.raises(PayloadTypeError, match="empty range"):
        ranges.encode(changed)
