"""Several data in one message: packed, cut up again, and nothing else taken for them."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orderwire.base import RemoteProtocolError
from orderwire.base.wire import encode_varint
from orderwire.messaging.causal.core.bursts import BURST_SAMPLES_MAX
from orderwire.messaging.envelopes import pack_envelopes, unpack_envelopes
from orderwire.records.samples import Envelope

DATA = st.lists(st.binary(max_size=70), min_size=1, max_size=40)


def packed(data: Sequence[bytes], prefix: bytes = b"") -> bytes:
    ((message, _, _),) = pack_envelopes(map(Envelope, data), 1 << 62)
    return prefix + message


def unpack(message: bytes, at: int) -> list[bytes]:
    return [each.data for each in unpack_envelopes(message, at)]


@given(data=DATA, prefix=st.binary(max_size=3))
def test_batches_round_trip(data: list[bytes], prefix: bytes) -> None:
    assert list(unpack(packed(data, prefix), len(prefix))) == data


@pytest.mark.parametrize(
    "data",
    [[b""], [b"", b""], [b"a"] * BURST_SAMPLES_MAX, [bytes(65_535), b"b"], [bytes(65_536), b"b"]],
    ids=["one empty", "two empty", "most", "longest with two bytes", "four bytes"],
)
def test_the_limits_of_both_forms(data: list[bytes]) -> None:
    assert list(unpack(packed(data), 0)) == data


@given(data=DATA, junk=st.binary(max_size=4), keep=st.integers(0, 3_000))
def test_truncated_or_extended_batches_are_refused(
    data: list[bytes], junk: bytes, keep: int
) -> None:
    whole = packed(data)
    broken = whole[:keep] if keep < len(whole) else whole + junk
    if broken != whole:
        with pytest.raises(RemoteProtocolError):
            unpack(broken, 0)


@pytest.mark.parametrize("count", [0, BURST_SAMPLES_MAX + 1])
def test_no_data_or_too_many_are_refused(count: int) -> None:
    table = (b"\0\0" + b"\x10\0" * count)[: 2 * count]
    with pytest.raises(RemoteProtocolError, match=r"more than 4096|a table of 0"):
        unpack(encode_varint(len(table)) + b"\0" + table, 0)


@given(data=DATA, room=st.integers(1, 200))
def test_messages_hold_everything_in_order(data: list[bytes], room: int) -> None:
    messages = [message for message, _, _ in pack_envelopes(map(Envelope, data), room)]
    assert [each for message in messages for each in unpack(message, 0)] == data


def test_a_message_has_no_more_samples_than_a_burst_may() -> None:
    messages = pack_envelopes([Envelope(b"")] * (BURST_SAMPLES_MAX + 1), 1 << 20)
    assert [len(unpack(message, 0)) for message, _, _ in messages] == [BURST_SAMPLES_MAX, 1]
