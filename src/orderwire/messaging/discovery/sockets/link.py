"""The link to one peer address, which uses at most one connection at a time.

Both sides may connect at the same time, each with several attempts. The side with the smaller
address chooses the first connection on which both have sent HELLO, and sends CHOSEN on it. Only
then do messages flow, and the other connections are closed. [FDP/1 R18, decision 0015]

Each side ends its half of the connection with BYE, and the peer confirms with BYE_ACK that all
messages before it have arrived. A break while messages are unconfirmed is reported.
"""

from collections.abc import Callable
from typing import Protocol

from orderwire.base import RemoteProtocolError
from orderwire.messaging.discovery.sockets.dialling import DialSession
from orderwire.messaging.discovery.sockets.frames import FrameKind, SendQueue
from orderwire.messaging.discovery.sockets.stream import UNSENT_BYTES_MAX, DiscoveryStream


class LinkOwner(Protocol):
    """The part of the transport that a link uses."""

    @property
    def closing(self) -> bool:
        """Whether each link must close as soon as its send queue is empty."""
        ...

    def next_turn(self) -> int:
        """Return a value for `DiscoveryHello.turn` that exceeds all earlier ones."""
        ...

    def greet(self, stream: DiscoveryStream, link: "DiscoveryLink") -> None:
        """Send HELLO on this connection, unless it was sent already."""
        ...

    def dial(self, link: "DiscoveryLink", session: DialSession) -> None:
        """Start connecting, or queue the session if too many attempts are in flight."""
        ...

    def dirty(self, link: "DiscoveryLink") -> None:
        """Flush the link's send queue in the next event-loop iteration."""
        ...

    def failed(self, link: "DiscoveryLink", why: str, dropped: int) -> None:
        """Report an unreachable peer or a broken connection, and the number of messages dropped."""
        ...

    def ended(self, link: "DiscoveryLink") -> None:
        """Remove an idle link."""
        ...


class DiscoveryLink:
    """The connections to one address, and their send queue."""

    def __init__(self, owner: LinkOwner, mine: str, address: str) -> None:
        self._owner = owner
        self.address = address
        self._chooses = mine < address
        self.turn = owner.next_turn()
        self.chosen: DiscoveryStream | None = None
        self.candidates: dict[DiscoveryStream, None] = {}
        """Connections that are not chosen yet, oldest first."""
        self.outgoing = SendQueue()
        self.session: DialSession | None = None
        """Our attempts to connect, while they last."""
        self.divert: Callable[[DiscoveryLink], bool] = lambda link: False
        """Moves the queue to a rendezvous server and ends the link. Returns whether it could."""

    def post(self, message: bytes, *, urgent: bool) -> None:
        """Queue a message, and connect if necessary."""
        self.outgoing.add(message, urgent=urgent)
        if self.chosen is None:
            self._start_connecting()
        elif not self.chosen.said_bye:
            self._owner.dirty(self)

    def _start_connecting(self) -> None:
        """Start connecting, unless the link is connecting or connected."""
        if self.session is None and self.chosen is None:
            self.session = DialSession()
            self._owner.dial(self, self.session)

    # Connection events.

    def joined(self, stream: DiscoveryStream) -> None:
        """Add an outgoing connection as a candidate, and send HELLO."""
        stream.peer = self.address
        self.candidates[stream] = None
        self._owner.greet(stream, self)

    def greeted(self, stream: DiscoveryStream) -> None:
        """Handle the peer's HELLO on a connection."""
        stream.peer = self.address
        self.candidates[stream] = None
        chosen = self.chosen
        if chosen is not None and self._is_same_process(stream):
            assert chosen.hello is not None
            assert stream.hello is not None
            if self._chooses and stream.hello.turn <= chosen.hello.turn:
                self._discard(stream)  # The other side has the chosen one, or soon will.
                return
            if chosen.said_bye:
                return  # The closing connection's remaining messages come first.
        self._respond_to_hello(stream)

    def _is_same_process(self, stream: DiscoveryStream) -> bool:
        """Whether this connection and the chosen one lead to the same process."""
        assert self.chosen is not None
        ours, new = self.chosen.hello, stream.hello
        return ours is not None and new is not None and ours.nonce == new.nonce

    def _respond_to_hello(self, stream: DiscoveryStream) -> None:
        """Respond to a HELLO, and choose the connection if this side has the smaller address."""
        assert stream.hello is not None
        self._owner.greet(stream, self)
        if self._chooses:
            stream.send(FrameKind.CHOSEN)
            self._use(stream)

    def told(self, stream: DiscoveryStream) -> None:
        """Handle the peer's CHOSEN by using that connection. Raises RemoteProtocolError."""
        if self._chooses or stream.hello is None or stream not in self.candidates:
            raise RemoteProtocolError(f"{self.address} chose a connection that it may not choose")
        self._use(stream)

    def _use(self, stream: DiscoveryStream) -> None:
        old, self.chosen = self.chosen, stream
        del self.candidates[stream]
        self._stop_dialling()
        for other in list(self.candidates):
            self._discard(other)
        if old is not None:
            # The old connection broke or its process exited, and we had not noticed.
            old.abort()
            self.outgoing.begin_again()
            self._owner.failed(self, "the peer reconnected", 0)
        if self.chosen is stream and (self.outgoing or self._owner.closing):
            self._owner.dirty(self)

    def _discard(self, stream: DiscoveryStream) -> None:
        self.candidates.pop(stream, None)
        stream.abort()

    def _stop_dialling(self) -> None:
        if self.session is not None:
            self.session.end()
            self.session = None

    # Sending.

    def pump(self) -> None:
        """Write until the socket is full. If the link is closing, send BYE after the queue."""
        stream = self.chosen
        if stream is None:
            if self._owner.closing and not self.outgoing:
                self.abort()
            return
        if stream.said_bye:
            return
        while self.outgoing and not stream.paused and stream.open:
            stream.unconfirmed = stream.acknowledges_bye
            stream.write(self.outgoing.take(UNSENT_BYTES_MAX))
        if not self.outgoing and (stream.got_bye or self._owner.closing):
            self.leave()

    def leave(self) -> None:
        """Send BYE. The connection ends once both sides have sent and acknowledged it."""
        stream = self.chosen
        assert stream is not None
        assert not stream.said_bye, "BYE is said once"
        stream.said_bye = True
        stream.send(FrameKind.END if self._owner.closing else FrameKind.BYE)
        self._close_if_done(stream)

    def bye(self, stream: DiscoveryStream, *, ends: bool) -> None:
        """Handle the peer's BYE, or with `ends` its END, which also discards our send queue.

        Raises RemoteProtocolError.
        """
        if stream is not self.chosen or stream.got_bye:
            raise RemoteProtocolError(f"unexpected BYE from {self.address}")
        stream.got_bye = True
        if stream.acknowledges_bye:
            stream.send(FrameKind.BYE_ACK)
        if ends:
            stream.unconfirmed = False
            self._owner.failed(self, "the connection ended", self.outgoing.clear())
        if stream.said_bye:
            self._close_if_done(stream)
        else:
            self.pump()

    def acknowledged(self, stream: DiscoveryStream) -> None:
        """Record that the peer received everything up to our BYE. Raises RemoteProtocolError."""
        if not (stream.said_bye and stream.acknowledges_bye) or stream.got_bye_ack:
            raise RemoteProtocolError(f"unexpected BYE_ACK from {self.address}")
        stream.got_bye_ack, stream.unconfirmed = True, False
        self._close_if_done(stream)

    # Closing.

    def _close_if_done(self, stream: DiscoveryStream) -> None:
        """After our BYE: close the connection if the peer has no frame left to send."""
        if stream.got_bye and (stream.got_bye_ack or not stream.acknowledges_bye):
            self.chosen = None
            stream.close()
            self._next_generation()

    def _next_generation(self) -> None:
        """Start a new generation, with the candidates and messages that arrived meanwhile."""
        self.turn = self._owner.next_turn()
        for stream in list(self.candidates):
            if stream.hello is not None and self.chosen is None:
                self._respond_to_hello(stream)
        if self.chosen is None and self.outgoing:
            self._start_connecting()
        self._end_if_idle()

    def lost(self, stream: DiscoveryStream, why: str) -> None:
        """Handle a closed connection."""
        if stream is self.chosen:
            self.chosen = None
            if stream.got_bye and not (self.outgoing or stream.unconfirmed):
                self._next_generation()  # No message is missing in either direction.
            else:
                self._fail(why)
        elif stream in self.candidates:
            del self.candidates[stream]
            self.attempt_failed(why)

    def attempt_failed(self, why: str) -> None:
        """Handle a failed attempt. After the last one, divert the queue or fail the link."""
        if self.session is not None and not self.session.busy and not self.candidates:
            if not self.divert(self):
                self._fail(why)
        else:
            self._end_if_idle()

    def give_up(self, why: str) -> None:
        """Stop connecting, and divert the queue or fail the link."""
        for stream in list(self.candidates):
            self._discard(stream)
        if not self.divert(self):
            self._fail(why)

    def _fail(self, why: str) -> None:
        self._stop_dialling()
        dropped = self.outgoing.clear()
        self._owner.failed(self, why, dropped)
        self._next_generation()

    def _end_if_idle(self) -> None:
        if self.is_idle:
            self._owner.ended(self)

    @property
    def has_candidates(self) -> bool:
        """Whether any open connection is not chosen yet."""
        return bool(self.candidates)

    @property
    def is_idle(self) -> bool:
        """Whether the link has no connection, attempt or queued message."""
        return not (self.chosen or self.candidates or self.session or self.outgoing)

    def abort(self) -> None:
        """Close all connections and discard the queue, without reporting a failure."""
        self._stop_dialling()
        self.outgoing.clear()
        for stream in list(self.candidates):
            self._discard(stream)
        chosen, self.chosen = self.chosen, None
        if chosen is not None:
            chosen.abort()
        self._owner.ended(self)
