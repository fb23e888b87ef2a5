"""The PDUs that ST-CSN adds to those of ST. [S003:sec.4.1]"""

from typing import Self

import msgspec

from orderwire.base import ProcessId
from orderwire.messaging.total.core.pdu import Data, Epoch, Header, Numbers, Rtx


class KeepPlace(msgspec.Struct, frozen=True, gc=False):
    """Indication to the runtime: call `fill_place` once this member's earlier PDUs are sent.

    The PDU sent then needs no sequence number, so, unlike with `Turn`, it need not wait for PDUs
    that are queued later.
    """


class Blank(msgspec.Struct, frozen=True, gc=False):
    """Reports channel sequence numbers (CSNs) that the sender has missed."""

    epoch: Epoch
    numbers: Numbers
    """Ascending."""
    attempt: int
    """How often they were requested before; -1 if the sender does not need them itself."""


class PutAgain(Data, frozen=True, gc=False):
    """A repeated NULL, or a repeated message that no member received.

    PDUs that followed its first transmission may now precede it.
    """


class NamedMessages(msgspec.Struct, frozen=True, gc=False):
    """Identifies the messages that have these channel sequence numbers."""

    epoch: Epoch
    names: tuple[tuple[int, Header | None], ...]
    """(CSN, header). The header is None if the CSN belongs to no message of this epoch."""


class NumberedRtx(Rtx, frozen=True, gc=False, kw_only=True):
    """A retransmitted message, with its channel sequence number."""

    csn: int

    @classmethod
    def of(cls, data: Data, csn: int) -> Self:
        """Return the retransmission of `data`."""
        fields = (data.tseq, data.destinations, data.pseq, data.number, data.stamp, data.payload)
        return cls(data.epoch, *fields, csn=csn)


def header_of(source: ProcessId, pdu: Data | Rtx) -> Header:
    """Return the header, which identifies a message where its payload is not needed."""
    return Header(source, pdu.tseq, pdu.destinations, pdu.pseq)
