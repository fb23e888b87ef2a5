"""The base of the algorithms in which all copies of a message carry the same tag."""

from collections.abc import Callable

from orderwire.base import Destinations, Effects, Send, members_of
from orderwire.messaging.causal.core.causal_node import CausalNode, PduT
from orderwire.messaging.causal.core.wire import encode_head


class SharedTagNode(CausalNode[PduT]):
    """Encodes a message once, and sends that PDU to each destination."""

    PDU: Callable[..., PduT]

    def _tag(self, stamp: int, remote: int) -> tuple[bytes, *tuple[object, ...]]:
        """Return a message's tag on the wire, then its fields of `PDU`. Record the message."""
        raise NotImplementedError

    def _send_copies(
        self,
        effects: Effects,
        number: int,
        stamp: int,
        destinations: Destinations,
        remote: int,
        payload: bytes,
    ) -> int:
        tag, *fields = self._tag(stamp, remote)
        control = encode_head(stamp, number, destinations) + tag
        pdu = self.PDU(number, stamp, destinations, control, payload, *fields)
        for process in members_of(remote):
            effects.append(Send(process, pdu))
        return len(control) * len(effects)
