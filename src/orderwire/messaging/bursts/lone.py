"""Takes a predicted message from the writer to the transport, and from there to the readers.

Both classes replace the host and the ordering domain for that message, and keep their counters.
"""

from collections.abc import Callable
from typing import Any

from orderwire.base import Destinations, Instant, ProcessId, RemoteProtocolError
from orderwire.messaging.bursts.receiving import ByName, headers_of, route_of, take_views
from orderwire.messaging.causal.core.bursts import FIELD_FLAGS, BurstCursor
from orderwire.messaging.causal.core.pdu import Delivered, Sent
from orderwire.messaging.causal.core.prediction.base import Addressees, Encoder, Predictor
from orderwire.messaging.routing.declared_schemas import UndeclaredError
from orderwire.messaging.samples import NO_HEADERS, Counters, Sample, Written
from orderwire.messaging.transport.packet import LARGE_BYTES, Gathered
from orderwire.messaging.transport.prediction.sending import SendPredictor

_LARGE_BYTES, _FIELD_FLAGS = LARGE_BYTES, FIELD_FLAGS
_NO_ROUTES: dict[int, Any] = {}
_FRONT_BYTES = 2_048
"""The control information of a predicted PDU lies within this many bytes."""
_ENTRY_BYTES_MAX = 16
"""A burst with a larger table has several samples."""


class LoneSender:
    """Sends a burst of one message at once."""

    def __init__(
        self, predictor: Predictor, host: Any, channel: Any, holding: Any, counters: Counters
    ) -> None:
        self.predicted = 0
        self.trace: Callable[[Sent, bytes], None] | None = None
        self._predictor, self._host, self._counters = predictor, host, counters
        self._channel, self._full_readers = channel, holding.full
        self._table = Encoder()
        self.lanes: SendPredictor = channel.predictor

    def send(
        self,
        parts: list[bytes | memoryview],
        destinations: Destinations,
        samples: int,
        data_bytes: int,
        now: int,
    ) -> Sent | None:
        """Do the work of `Carrier.submit`, or nothing and return None."""
        to = self._predictor.addressees(destinations)
        if not to.peers or self._host.applying:
            return None
        if self.trace is not None and to.remote != destinations:
            return None  # the core's delivery to this member must be traced too
        shared = None
        if _size_of(parts) > _LARGE_BYTES:
            shared = self._share(parts, to) if samples == 1 and self.trace is None else None
            if shared is None:
                return None
        control_bytes = self._send(parts, shared, to, samples, data_bytes, now, False)
        predictor = self._predictor
        stamp: Any = predictor.stamp * predictor.tick_ns
        sent = Sent(predictor.number, stamp, destinations, control_bytes)
        if self.trace is not None:
            self.trace(sent, b"".join(parts))
        return sent

    def direct_addressees(
        self, destinations: Destinations, size: int, now: int, elapsed: int
    ) -> Addressees | None:
        """Return the argument for `send_directly`, if that can take a sample's `size` bytes."""
        if self.trace is not None or self._full_readers:
            return None
        to = self._predictor.known_addressees(destinations)
        if to is not None and size > _LARGE_BYTES:
            self.lanes.alert(to.peers)
        if to is None or to.remote != destinations or self._channel.full or self._host.applying:
            return None
        control_bytes = self._predictor.plain_bytes(to, now)
        if size <= _LARGE_BYTES:
            size += control_bytes + 2 + _ENTRY_BYTES_MAX
        elif to.count > 1 and self._channel.lifetime_ns is None:
            return None  # `Backpressure` may have to measure the writer's pace
        else:
            size = control_bytes  # the rest will be in shared memory
        return (
            to if control_bytes and self.lanes.can_send_directly(to.peers, size, elapsed) else None
        )

    def send_directly(self, fields: tuple[Any, ...], to: Addressees, now: int) -> Written | None:
        """Send one sample without calling interpreted code; see `SendPredictor`.

        `fields` are its topic, key, headers, metadata and data, in the order of a burst.
        Returns None if it is large and no slot of shared memory is ready.
        """
        parts: list[bytes | memoryview] = [b"", b""]
        flags = 0
        for index, field in enumerate(fields):
            if field is not None:
                flag = _FIELD_FLAGS[index]
                flags |= flag
                self._table.varint(len(field))
                parts.append(field)
        parts[1] = sizes = self._table.take()
        self._table.varint(1 + len(sizes))
        self._table.varint(0)  # the age
        self._table.varint(flags)
        parts[0] = self._table.take()
        shared = None
        if _size_of(parts) > _LARGE_BYTES and (shared := self._share(parts, to)) is None:
            return None
        self._send(parts, shared, to, 1, len(fields[-1]), now, True)
        stamp: Any = self._predictor.stamp * self._predictor.tick_ns
        return Written(self._predictor.number, stamp, to.count)

    def _share(self, parts: list[bytes | memoryview], to: Addressees) -> memoryview | None:
        return self.lanes.share(to.peers, b"".join(parts[:-1]), parts[-1])

    def _send(
        self,
        parts: list[bytes | memoryview],
        shared: memoryview | None,
        to: Addressees,
        samples: int,
        data_bytes: int,
        now: int,
        direct: bool,
    ) -> int:
        """Send `parts`, or their copy in shared memory; return the control bytes of all copies."""
        predictor, host = self._predictor, self._host
        before = host.now
        if now > before:
            host.now = now
        controls = predictor.send(to, now)
        control = pdu = b""
        control_bytes = 0
        for index, peer in enumerate(to.peers):
            if controls[index] is not control:
                control = controls[index]
                pdu = b"".join([control, *parts]) if shared is None else b""
            control_bytes += len(control)
            if shared is not None:
                self.lanes.lend(peer, control, shared, direct)
            elif direct:
                self.lanes.send_directly(peer, pdu)
            elif not self.lanes.send(peer, pdu, samples):
                self._channel.send(peer, pdu, samples=samples, at_once=True)
        self.predicted += 1
        counters = self._counters
        counters.written += 1
        counters.copies += to.count
        counters.payload_bytes += data_bytes
        counters.control_bytes += control_bytes
        return control_bytes


def _size_of(parts: list[bytes | memoryview]) -> int:
    size = 0
    for part in parts:
        size += len(part)
    return size


class LoneReceiver:
    """Receives a channel's PDUs in front of its host.

    Args:
        predictor: Of the domain's core.
        host: Gets the PDUs that are not predicted.
        domain: Has the names, the clock, the counters, the hole check and the coalescer.
        routes: The domain's routes.
        postponed: The bursts that wait for a declaration.
        holding: The readers with `Overflow.HOLD`.
        by_name: As for `BurstDelivery`.
        observe: Takes samples with metadata, if the order is causal.
    """

    def __init__(
        self,
        predictor: Predictor,
        host: Any,
        domain: Any,
        routes: dict[ProcessId, Any],
        postponed: Any,
        holding: Any,
        by_name: ByName,
        observe: Callable[[list[Sample]], None] | None,
    ) -> None:
        self.predicted = 0
        self.direct_after = 0
        """A burst that arrives until then is delivered by the domain, even if it is predicted."""
        self._predictor, self._host, self._routes = predictor, host, routes
        self._clock, self._names, self._counters = domain.clock, domain.members, domain._counters
        self._holes = domain.holes
        self._before_input = domain.coalescer.before_input
        self._postponed, self._holding, self._holders = postponed, holding, holding.readers
        self._by_name, self._observe = by_name, observe

    def on_pdu(self, source: ProcessId, data: memoryview, arrived: Instant) -> bool:
        """Take a PDU; return whether it was predicted, so that the core needs no timer for it."""
        predictor, host = self._predictor, self._host
        size = len(data)
        if size > _LARGE_BYTES or host.applying:
            host.on_pdu(source, data, arrived)
            return False
        self._before_input()
        now = arrived + self._clock.adjustment_ns
        front = (data if size <= _FRONT_BYTES else data[:_FRONT_BYTES]).tobytes()
        if now < host.now or not predictor.receive(source, front, now):
            host.on_pdu(source, data, arrived)
            return False
        host.now = now
        self.predicted += 1
        at = predictor.control_bytes
        whole = data.obj
        payload: Any
        if type(whole) is Gathered:  # one that has a payload of its own too counts as malformed
            payload = whole.body if at == size else b""
        else:
            payload = front[at:] if size <= _FRONT_BYTES else data[at:]
        number, stamp = predictor.number, predictor.stamp * predictor.tick_ns
        if not self._deliver(source, number, stamp, now, payload):
            kept = payload if type(whole) is Gathered else bytes(payload)
            to = predictor.destinations
            host.indicate(Delivered(source, number, Instant(stamp), now, kept, to, at))
        return True

    def _route(self, source: ProcessId, field: bytes) -> Any:
        routes = self._routes.get(source, _NO_ROUTES)
        if len(field) == 1 and field[0] < 0x80:
            return routes.get(field[0] >> 1)
        return route_of(field, source, routes.get, self._by_name)

    def _deliver(
        self, source: ProcessId, number: int, stamp: int, now: int, payload: bytes | memoryview
    ) -> bool:
        """Queue the sample of a valid burst that has only one; otherwise return False."""
        if now <= self.direct_after or self._postponed:
            return False
        if not payload or payload[0] > _ENTRY_BYTES_MAX:
            return False
        try:
            cursor = BurstCursor(payload, stamp)
            if not (cursor.advance() and cursor.is_last() and cursor.stamp == stamp):
                return False
            route = self._route(source, cursor.topic)
            headers = NO_HEADERS if cursor.headers is None else headers_of(cursor.headers)
        except (RemoteProtocolError, UndeclaredError):
            return False
        if route is None or not route[1]:
            return False
        topic, readers, schema = route
        viewed = cursor.data_bytes() > _LARGE_BYTES and take_views(readers)
        tally = self._holes.enter(source, 1, number, cursor.index + 1, stamp)
        make: Any = Sample
        sample = make(
            topic,
            cursor.view() if viewed else cursor.data(),
            self._names[source],
            number + cursor.index,
            stamp,
            now,
            now,
            0,
            0,
            None,
            cursor.key,
            headers,
            False,
            cursor.meta,
            schema,
            tally.lane.link.peer_session,
        )
        self._counters.delivered += 1
        if cursor.meta is not None and self._observe is not None:
            self._observe([sample])
        for reader in readers:
            reader.put([sample])
            if self._holders:
                self._holding.delivered(reader, source)
        return True
