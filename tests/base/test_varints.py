"""The varints that Orderwire's PDUs, the Kafka codec and the pipeline share."""

from orderwire.base.wire import encode_varint, read_varint, varint_bytes
from orderwire.kafka.codec import uvarint


def test_a_varint_has_its_lowest_seven_bits_first() -> None:
    assert encode_varint(150) == uvarint(150) == b"\x96\x01"


def test_the_values_around_each_power_of_two_are_read_back_from_their_shortest_form() -> None:
    for bits in range(70):
        for value in (2**bits - 1, 2**bits, 2**bits + 1):
            encoded = encode_varint(value)
            assert len(encoded) == varint_bytes(value)
            assert read_varint(encoded, 0) == (value, len(encoded))
