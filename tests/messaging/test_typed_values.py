"""A JSON-typed value reaches readers whole, or the writer refuses it."""

import enum
import math
import pickle
import re
import subprocess
import sys
from collections import OrderedDict, namedtuple
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import jsonschema
import msgspec
import numpy as np
import pyarrow as pa
import pydantic
import pytest
from discovered import in_a_loop
from hypothesis import given
from hypothesis import strategies as st
from loopback import free_members
from msgspec import Struct
from polling import DEADLINE_S
from pydantic import BaseModel, Field

from orderwire import Fifo, LocalProtocolError, Participant, PayloadTypeError, Service, Topic
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.decoder import RecordDecoder

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
T = TypeVar("T")


def topic_of(kind):
    return Topic("t", Fifo(), type=kind)


def sent(value, kind=None):
    topic = topic_of(kind or type(value))
    return topic.decode(topic.encode(value))


def sent_in_field(kind, value):
    return sent(make_dataclass("Holder", [("item", kind)])(value)).item


def family(decorate=lambda cls: cls, bases=()):
    @decorate
    class Order(*bases):
        quantity: int

    @decorate
    class LimitOrder(Order):
        limit: int

    @decorate
    class Cancel(Order):
        pass

    return Order, [LimitOrder(quantity=100, limit=725), Cancel(quantity=100)]


FAMILIES = {
    "dataclass": family(dataclass),
    "no equality": family(dataclass(eq=False)),
    "struct": family(bases=[Struct]),
    "model": family(bases=[BaseModel]),
    "attrs": family(attrs.define),
}
Order = FAMILIES["dataclass"][0]


@pytest.mark.parametrize("name", sorted(FAMILIES.keys() - {"attrs"}))
def test_a_subclass_is_refused(name):
    base, values = FAMILIES[name]
    assert sent(base(quantity=1)).quantity == 1
    for value in values:
        with pytest.raises(PayloadTypeError, match=rf"type=Order \| {type(value).__name__}"):
            sent(value, base)


@pytest.mark.parametrize("name", FAMILIES)
def test_a_nested_subclass_is_refused(name):
    base, values = FAMILIES[name]
    for kind, wrap, path in [
        (base, lambda value: value, "$.item"),
        (base | None, lambda value: value, "$.item"),
        (list[base], lambda value: [base(quantity=1), value], "$.item[1]"),
        (tuple[int, base], lambda value: (1, value), "$.item[1]"),
        (dict[str, list[base]], lambda value: {"a": [value]}, "$.item['a'][0]"),
    ]:
        if name == "model":
            holder = pydantic.create_model("Holder", item=(kind, ...))
        else:
            holder = make_dataclass("Holder", [("item", kind)])
        whole = holder(item=wrap(base(quantity=2)))
        assert repr(sent(whole)) == repr(whole)
        for value in values:
            with pytest.raises(PayloadTypeError, match=re.escape(f"`{path}`")):
                sent(holder(item=wrap(value)))


class Point(NamedTuple):
    x: int
    y: int


class Side(enum.Enum):
    BUY = "buy"


class Quote(TypedDict):
    price: Decimal
    at: NotRequired[datetime]


class Renamed(Struct, rename="camel", tag=True):
    unit_price: int


@dataclass
class Cents:
    amount: int

    def __post_init__(self):
        self.amount *= 100


@dataclass
class Noted:
    note: Any = field(compare=False)


@dataclass
class Box(Generic[T]):
    content: T


@attrs.define
class Hidden:
    _count: int = 0


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order, {"quantity": 1, "limit": 2}),
        (Order, make_dataclass("Refund", ["quantity"])(1)),
        (Quote, {"price": Decimal(1), "venue": "x"}),
        (Point, namedtuple("Swapped", "y x")(1, 2)),
        (Point, type("Marked", (Point,), {})(1, 2)),
        (Box[Order], Box(FAMILIES["dataclass"][1][0])),
        (float | None, math.nan),
        (list[float | None], [1.0, -math.inf]),
        (list[float], [1.0, math.inf]),
        (float | None, np.float32("nan")),
        (float, 2**53 + 1),
        (str, b"abc"),
        (bytes, "abcd"),
        (set[int], [1, 1]),
        (dict, {1: "a"}),
        (dict[str, int], {1: 1, "1": 2}),
        (dict[str, Any], {"deep": [{"at": NOON}]}),
        (datetime, NOON.replace(tzinfo=timezone(timedelta(seconds=20)))),
        (Cents, Cents(1)),
        (Noted, Noted(NOON)),
        (Hidden, Hidden(3)),
        *[(Any, each) for each in (math.inf, b"a", Decimal(1), {1}, Side.BUY, Point(1, 2))],
        (Any, Order(1)),
        (object, NOON),
    ],
)
def test_a_field_that_would_change_is_refused(kind, value):
    with pytest.raises(PayloadTypeError, match=r"invalid Holder: .*`\$\.item"):
        sent_in_field(kind, value)


@pytest.mark.parametrize(
    ("kind", "value", "received"),
    [
        (float, 3, 3.0),
        (float, np.float32(0.5), 0.5),
        (Any, np.int64(3), 3),
        (list[float], [1e308, 1e308], [1e308, 1e308]),
        (list[int], (1, 2), [1, 2]),
        (list[int], {1}, [1]),
        (set[Side], ["buy"], {Side.BUY}),
        (Any, OrderedDict(a=(1, None)), {"a": [1, None]}),
        (Point, (1, 2), Point(1, 2)),
        (tuple[int, int], Point(1, 2), (1, 2)),
        (Order, {"quantity": 1}, Order(1)),
        (dict[str, int], Order(1), {"quantity": 1}),
        (Renamed, {"type": "Renamed", "unitPrice": 1}, Renamed(1)),
        (dict[Side, int], {"buy": 1}, {Side.BUY: 1}),
        (dict[int, str], {1: "a"}, {1: "a"}),
        (str, Side.BUY, "buy"),
        (str, UUID(int=1), str(UUID(int=1))),
        (datetime, "2026-03-01T12:00:00Z", NOON),
        (Decimal, 0.1, Decimal("0.1")),
        (Decimal, Decimal("NaN"), Decimal("NaN")),
        (bytes, bytearray(b"a"), b"a"),
        (Box[datetime], Box(NOON), Box(NOON)),
        (
            datetime,
            datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
            datetime.fromisoformat("2026-10-25T02:30+01:00"),
        ),
    ],
)
def test_a_conversion_that_loses_nothing_is_accepted(kind, value, received):
    assert repr(sent_in_field(kind, value)) == repr(received)


def test_raw_json_is_passed_on():
    assert sent_in_field(Any, msgspec.Raw(b"[1]")) == [1]
    assert bytes(sent_in_field(msgspec.Raw, [1])) == b"[1]"


@dataclass
class Link:
    next: "Link | None"


def test_deeply_nested_values_are_accepted():
    chain, lists = None, []
    for _ in range(600):
        chain, lists = Link(chain), [lists]
    assert topic_of(Link).encode(chain).count(b"next") == 600
    assert sent_in_field(Any, lists) == lists


HOLDERS = [
    msgspec.defstruct("Holder", [("item", kind)])
    for scalar in (Any, int, float, str, bool, bytes, float | None, int | str, Literal[1, "a"])
    for kind in (scalar, list[scalar], dict[str, scalar])
]
SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary()


@given(SCALARS | st.lists(SCALARS, max_size=2) | st.dictionaries(SCALARS, SCALARS, max_size=2))
def test_whatever_is_accepted_arrives_equal(value):
    for holder in HOLDERS:
        try:
            received = sent(holder(value))
        except PayloadTypeError:
            continue
        assert received.item == value


@dataclass
class Deposit:
    price: Decimal
    at: datetime


class Withdraw(Struct):
    price: Decimal


@dataclass
class Close:
    pass


class Bid(Struct, tag=True):
    price: Decimal
    at: datetime


class Ask(Struct, tag=True):
    price: Decimal


class Buy(BaseModel):
    side: Literal["buy"] = "buy"
    price: Decimal
    at: datetime


class Sell(BaseModel):
    side: Literal["sell"] = "sell"
    price: Decimal


PRICE = Decimal("7.25")
TRADES = [Buy(price=PRICE, at=NOON), Sell(price=PRICE)]
TYPES = {
    "plain union": (Deposit | Withdraw | Close, [Deposit(PRICE, NOON), Withdraw(PRICE), Close()]),
    "tagged union": (Bid | Ask, [Bid(PRICE, NOON), Ask(PRICE)]),
    "typed dict": (Quote, [{"price": PRICE, "at": NOON}, {"price": PRICE}]),
    "model": (Buy, TRADES[:1]),
    "models": (Buy | Sell, TRADES),
    "discriminated": (Annotated[Buy | Sell, Field(discriminator="side")], TRADES),
}
each_type = pytest.mark.parametrize(("kind", "values"), TYPES.values(), ids=TYPES)


@pytest.mark.network
@in_a_loop
async def test_topics_and_services_carry_each_type():
    members = free_members("ana", "ben")
    async with (
        Participant("ana", members=members) as ana,
        Participant("ben", members=members) as ben,
    ):
        for number, (kind, values) in enumerate(TYPES.values()):
            topic, echo = Topic(f"t{number}", Fifo(), type=kind), Service(f"s{number}", kind, kind)
            ben.responder(echo, lambda request: request.data)
            reader, writer = ben.reader(topic), ana.writer(topic)
            await writer.wait_matched(1, DEADLINE_S)
            await ana.wait_responders(echo, timeout_s=DEADLINE_S)
            with pytest.raises(PayloadTypeError, match=r"the topic takes .*, got Order"):
                writer.write(Order(1))
            for value in values:
                writer.write(value)
                sample = await reader.read(DEADLINE_S)
                assert (sample.data, sample.schema) == (value, topic.schema)
                assert (await ana.request(echo, value, timeout_s=DEADLINE_S)).data == value


@each_type
def test_a_pickled_topic_writes_what_its_schemas_describe(kind, values):
    topic = pickle.loads(pickle.dumps(topic_of(kind)))
    validator = jsonschema.Draft202012Validator(msgspec.json.decode(topic.schema.definition))
    assert not validator.is_valid({})
    for value in values:
        validator.validate(topic.schema.decode(topic.encode(value)))


@each_type
def test_each_type_becomes_typed_columns(kind, values):
    topic, decoder = topic_of(kind), RecordDecoder(kinds.EMPTY)
    decoder.declare(kinds.of_json(topic.schema))
    rows, rejected = decoder.decode(pa.array(map(topic.encode, values)))
    assert (rejected, rows["_raw"].null_count) == ({}, len(values))
    assert pa.types.is_decimal(rows["price"].type)
    assert (rows["price"][0].as_py(), rows["at"][0].as_py()) == (PRICE, NOON)


def test_a_plain_union_has_the_format_of_tagged_structs():
    topic = topic_of(Withdraw | Close)
    assert topic.schema.name == "CloseOrWithdraw"
    assert topic.encode(Withdraw(PRICE)) == b'{"type":"Withdraw","price":"7.25"}'
    for payload in (b'{"type":"Deposit","price":"1"}', b'{"price":"1"}'):
        with pytest.raises(msgspec.ValidationError, match="type"):
            topic.decode(payload)


@pytest.mark.parametrize("name", ["dataclass", "struct"])
def test_a_union_may_hold_a_class_and_its_subclasses(name):
    base, (limit, cancel) = FAMILIES[name]
    for value in (base(1), limit, cancel):
        assert sent(value, base | type(limit) | type(cancel)) == value


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (None, "must be a dataclass"),
        (Quote, "TypedDict"),
        (Buy, "only pydantic models"),
        (Bid, "tag"),
        (make_dataclass("Typed", [("type", str)]), "field named 'type'"),
        (make_dataclass("Close", []), "same name"),
        (msgspec.defstruct("Row", [], array_like=True), "array_like"),
    ],
)
def test_an_ambiguous_union_is_refused_with_the_topic(other, reason):
    with pytest.raises(LocalProtocolError, match=reason):
        topic_of(Close | other)


@pytest.mark.parametrize("value", [{"price": PRICE, "venue": "x"}, {"at": NOON}, {"price": None}])
def test_a_typed_dict_must_have_its_declared_keys(value):
    with pytest.raises(PayloadTypeError, match=r"invalid Quote: .*(venue|price)"):
        sent(value, Quote)


@pytest.mark.parametrize(
    ("option", "key"),
    [("alias", "unitPrice"), ("validation_alias", "price"), ("serialization_alias", "price")],
)
def test_aliases_and_computed_fields_survive(option, key):
    class Line(BaseModel, extra="forbid", strict=True):
        price: int = Field(0, **{option: "unitPrice"})

        @pydantic.computed_field
        def double(self) -> int:
            return 2 * self.price

    line, topic = Line.model_construct(price=4), topic_of(Line)
    assert sent(line).double == 8
    assert topic.schema.decode(topic.encode(line)) == {key: 4}
    assert [name for name, _ in topic.schema.field_type().fields] == [key]


class Account(BaseModel, extra="allow"):
    token: pydantic.SecretStr | None = None
    password: str = Field("", exclude=True)
    balance: float | None = None
    _session: str = ""


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("token", pydantic.SecretStr("hunter2")),
        ("password", "hunter2"),
        ("_session", "hunter2"),
        ("balance", math.nan),
        ("balance", "much"),
        ("opened", NOON),
    ],
)
def test_a_model_that_would_change_is_refused(name, value):
    account = Account(note=["extra"])
    assert sent(account) == account
    setattr(account, name, value)
    with pytest.raises(PayloadTypeError, match=name) as refusal:
        sent(account)
    assert "hunter2" not in str(refusal.value)


def test_models_that_look_alike_are_not_confused():
    credit, debit = (pydantic.create_model(name, amount=(int, ...)) for name in ("Credit", "Debit"))
    with pytest.raises(PayloadTypeError, match=r"Debit .* as Credit.*Literal"):
        sent(debit(amount=1), credit | debit)


def test_other_types_do_not_import_pydantic():
    program = """
import dataclasses, sys, orderwire as ow
A, B = (dataclasses.make_dataclass(name, [("x", set[int])]) for name in "AB")
ow.Topic("t", ow.Fifo(), type=A | B).encode(B([1]))
assert "pydantic" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)
