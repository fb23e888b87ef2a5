"""A broker's links to its peers. Of each pair, the broker with the lower id connects."""

import asyncio
import logging
from asyncio import Server
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from itertools import count

import msgspec

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.cluster.frames import (
    ADMINISTRATOR,
    VERSION,
    ClusterHello,
    LinkFrameKind,
    PeerRequest,
    PeerResponse,
    ReplicationCodec,
    content_of,
    message_frame,
    plain_frame,
    read_request,
)
from orderwire.broker.cluster.link import HELLO_WAIT_S, ReplicationLink
from orderwire.broker.replication.active.messages import Commit, Copied, RelayAppend, SyncClose
from orderwire.broker.replication.standby.messages import Records
from orderwire.broker.replication.view import BrokerId
from orderwire.net.accepting import accept_no_more
from orderwire.net.addresses import split_address
from orderwire.net.connecting import connect
from orderwire.net.tls import Credentials
from orderwire.net.tls_listener import TlsListener

_LOG = logging.getLogger(__name__)

UNIDENTIFIED_MAX = 64
"""Limit on links that serve no broker: those in the handshake, closing, or of admin clients."""
_PAUSES_S = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0)
_DIAL_WAIT_S = 3.0
_BACKLOG = 256
_REFUSALS = 3
"""Consecutive refused connections that are taken as proof that a process has exited."""
_REFUSED_S = 0.01
"""Pause after a refused probe."""
_PROBES = 20
_PROBE_S = 0.03


class BrokerPeer(msgspec.Struct, frozen=True):
    """A peer's internal listener and incarnation, from its registration."""

    host: str
    port: int
    incarnation: str


class ClusterLinks:
    """Keeps at most one link to each registered peer.

    For each peer, `connected` and `disconnected` alternate. Between them, messages arrive in order
    and without gaps. `received(source, topic id, partition, message)` may raise
    RemoteProtocolError, which closes the link.
    """

    def __init__(
        self,
        me: BrokerId,
        cluster_id: Callable[[], str],
        incarnation: str,
        codec: ReplicationCodec,
        *,
        tls: Credentials | None,
        connected: Callable[[BrokerId], None],
        disconnected: Callable[[BrokerId], None],
        received: Callable[[BrokerId, bytes, int, msgspec.Struct], None],
        requested: Callable[[BrokerId, PeerRequest | PeerResponse], None],
        process_ended: Callable[[BrokerId, str], None],
        settled: Callable[[], None],
        status: Callable[[], bytes],
        congested: Callable[[BrokerId], None] = lambda broker: None,
        saturated: Callable[[BrokerId], None] = lambda broker: None,
    ) -> None:
        self.malformed: Counter[str] = Counter()
        """Links closed for a protocol error, by remote host."""
        self.ends: Counter[str] = Counter()
        """Closed links and failed connection attempts, by reason."""
        self._me = me
        self._cluster_id = cluster_id
        self._incarnation = incarnation
        self._codec = codec
        self._tls = tls
        self._connected = connected
        self._disconnected = disconnected
        self._received = received
        self._requested = requested
        self._process_ended = process_ended
        self._probes: set[asyncio.Task[None]] = set()
        self._suspected: dict[BrokerId, BrokerPeer] = {}
        """Peers whose link broke, until they reconnect or a probe fails to prove their exit."""
        self._settled = settled
        self._status = status
        self._congested = congested
        self._saturated = saturated
        self._peers: dict[BrokerId, BrokerPeer] = {}
        self._links: dict[BrokerId, ReplicationLink] = {}
        """Established links. Each one's Hello matches the peer's incarnation in `_peers`."""
        self._unidentified: set[ReplicationLink] = set()
        self._dialling: dict[BrokerId, asyncio.Task[None]] = {}
        self._next_connection = count(1).__next__
        self._server: Server | TlsListener | None = None
        self._closing = False
        self._last_message: msgspec.Struct | None = None
        self._last_frame: bytes | bytearray = b""
        """The last message since `flush` and its frame, so that a fan-out is encoded once."""
        self.address = ("", 0)

    async def listen(self, host: str, port: int) -> None:
        """Start the internal listener. Raises OSError."""
        if self._tls is not None:
            self._server = TlsListener(
                self._tls.server,
                lambda: self._new_link(None),
                may_enter=self._may_handshake,
                handshake_s=HELLO_WAIT_S,
            )
            await self._server.bind(host, port, _BACKLOG)
            self._server.start()
            self.address = self._server.address
            return
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            lambda: self._new_link(None), host, port, backlog=_BACKLOG
        )
        name = self._server.sockets[0].getsockname()
        self.address = (str(name[0]), int(name[1]))

    async def close(self) -> None:
        """Close all links and the listener."""
        self._closing = True
        for task in [*self._dialling.values(), *self._probes]:
            task.cancel()
        for link in [*self._links.values(), *self._unidentified]:
            link.release()
            link.close("we are closing")
        if self._server is not None:
            await accept_no_more(self._server)

    def restart(self, why: str) -> None:
        """Reconnect to every peer. Unsent messages are lost, and both sides see a disconnect."""
        for broker in list(self._links):
            self._drop(broker, why)
            self._dial(broker)

    def set_peers(self, peers: Mapping[BrokerId, BrokerPeer]) -> None:
        """Set the registered peers, and close links to those that have left or restarted."""
        for broker, link in list(self._links.items()):
            peer = peers.get(broker)
            if peer is None or link.hello is None or peer.incarnation != link.hello.incarnation:
                self._drop(broker, "its znode has gone")
        self._peers = dict(peers)
        for broker in peers:
            self._dial(broker)

    def send_message(
        self,
        to: BrokerId,
        kind: LinkFrameKind,
        topic_id: bytes,
        index: int,
        message: msgspec.Struct,
    ) -> None:
        """Queue a replication message, or drop it if there is no link.

        A message object must belong to one partition, because its frame is cached by identity. A
        message that only advances a follower's high watermark is deferred, because the partition's
        next records or round carry it too.
        """
        link = self._links.get(to)
        if link is None:
            return
        key = (topic_id, index)
        message_type = type(message)
        if (isinstance(message, Records) and not message.records) or (
            isinstance(message, Commit) and not message.urgent
        ):
            link.defer(key, partial(message_frame, kind, topic_id, index, message))
            return
        if link.deferred and message_type not in (Copied, RelayAppend):
            superseded = link.deferred.pop(key, None)
            if superseded is not None and message_type not in (Records, SyncClose):
                link.send(superseded())
        if message is not self._last_message:
            self._last_frame = message_frame(kind, topic_id, index, message)
            self._last_message = message
        link.send(self._last_frame)

    def send_control(
        self, to: BrokerId, kind: LinkFrameKind, message: PeerRequest | PeerResponse
    ) -> bool:
        """Queue a request or response after the deferred frames; False if there is no link."""
        link = self._links.get(to)
        if link is None:
            return False
        if link.deferred:
            link.release()
        link.send(plain_frame(kind, content_of(message)))
        return True

    def flush(self) -> None:
        """Write the queued frames of every link."""
        self._last_message = None
        self._last_frame = b""
        for link in list(self._links.values()):
            link.flush()

    @property
    def reached(self) -> list[BrokerId]:
        """The connected peers, in ascending order."""
        return sorted(self._links)

    def may_have_ended(self, broker: BrokerId) -> bool:
        """Whether a peer is suspected to have exited, although its session has not expired yet."""
        suspected = self._suspected.get(broker)
        return suspected is not None and self._peers.get(broker) == suspected

    # -- dialling ---------------------------------------------------------------------------

    def _dial(self, broker: BrokerId) -> None:
        if (
            self._me < broker
            and broker in self._peers
            and broker not in self._links
            and broker not in self._dialling
            and not self._closing
        ):
            task = asyncio.get_running_loop().create_task(self._connect(broker))
            self._dialling[broker] = task

    async def _connect(self, broker: BrokerId) -> None:
        """Retry until a link is established or the peer is no longer registered."""
        attempt = 0
        try:
            while not self._closing and broker not in self._links:
                peer = self._peers.get(broker)
                if peer is None:
                    return
                hello = self._hello(broker, self._next_connection())
                context = None if self._tls is None else self._tls.client
                try:
                    async with asyncio.timeout(_DIAL_WAIT_S):
                        link = await connect(
                            partial(self._new_link, hello),
                            peer.host,
                            peer.port,
                            ssl=context,
                        )
                    await link.greeted_or_ended.wait()
                except (OSError, TimeoutError) as error:  # ssl.SSLError is an OSError
                    self.ends[type(error).__name__] += 1
                await asyncio.sleep(_PAUSES_S[min(attempt, len(_PAUSES_S) - 1)])
                attempt += 1
        finally:
            self._dialling.pop(broker, None)

    def _hello(self, target: int, connection: int) -> ClusterHello:
        return ClusterHello(
            VERSION, self._cluster_id(), self._me, self._incarnation, connection, target
        )

    def _new_link(self, hello: ClusterHello | None) -> ReplicationLink:
        return ReplicationLink(
            hello=hello,
            opened=self._on_opened,
            greeted=self._on_hello,
            received=self._on_frame,
            settled=self._settled,
            ended=self._on_closed,
            congested=self._report_congestion,
            saturated=self._report_saturation,
        )

    def _may_handshake(self, host: str) -> bool:
        """Whether another TLS handshake may begin."""
        assert isinstance(self._server, TlsListener)
        if len(self._unidentified) + self._server.handshakes.total() < UNIDENTIFIED_MAX:
            return True
        self.ends["too many strangers"] += 1
        return False

    def _on_opened(self, link: ReplicationLink) -> None:
        """Count a new connection as unidentified until its handshake names a peer."""
        if self._closing:
            link.close("we are closing")
        elif not link.dialled and len(self._unidentified) >= UNIDENTIFIED_MAX:
            link.close("too many strangers")
        else:
            self._unidentified.add(link)

    # -- links ------------------------------------------------------------------------------

    def _on_hello(self, link: ReplicationLink, hello: ClusterHello) -> None:
        """Validate a handshake. Raises RemoteProtocolError for a wrong broker or cluster id."""
        if hello.source == ADMINISTRATOR:
            link.greet(self._hello(ADMINISTRATOR, hello.connection))
            return
        broker = BrokerId(hello.source)
        peer = self._peers.get(broker)
        if not self._cluster_id():
            link.close("not a member yet")  # The connecting side retries.
            return
        if hello.cluster_id != self._cluster_id() or hello.target != self._me:
            raise RemoteProtocolError(
                f"handshake for broker {hello.target} of cluster {hello.cluster_id!r}, but this "
                f"is broker {self._me} of {self._cluster_id()!r}"
            )
        if peer is None or peer.incarnation != hello.incarnation:
            link.close("not known in this incarnation (yet)")  # Our metadata may lag.
            return
        before = self._links.get(broker)
        if before is not None:
            assert before.hello is not None
            if before.hello.connection >= hello.connection:
                link.close("an older connection")
                return
            self._drop(broker, "a newer connection took its place")
        self._unidentified.discard(link)
        self._links[broker] = link
        self._suspected.pop(broker, None)
        if self._me > broker:  # The peer connected, and awaits our Hello.
            link.greet(self._hello(broker, hello.connection))
        self._connected(broker)

    def _on_frame(self, link: ReplicationLink, kind: int, content: memoryview) -> None:
        assert link.hello is not None
        source = link.hello.source
        if source == ADMINISTRATOR:
            if kind != LinkFrameKind.STATUS:
                raise RemoteProtocolError(f"unexpected frame of kind {kind} from an admin client")
            link.send(plain_frame(LinkFrameKind.STATUS, self._status()))
            link.flush()
            return
        if self._links.get(BrokerId(source)) is not link:
            return  # The link was dropped and is closing.
        if kind == LinkFrameKind.PING:
            self._congested(BrokerId(source))
            return
        if kind < LinkFrameKind.ACTIVE_STANDBY:
            self._requested(BrokerId(source), read_request(kind, content))
            return
        topic_id, index, message = self._codec.read(kind, content)
        self._received(BrokerId(source), topic_id, index, message)

    def _report_congestion(self, link: ReplicationLink) -> None:
        """Report a congested link to this broker and to every peer.

        Peers need it because a leader also waits for data that moves between its followers.
        """
        if link.hello is not None and self._links.get(BrokerId(link.hello.source)) is link:
            for each in list(self._links.values()):
                each.send(plain_frame(LinkFrameKind.PING, b"\1"))
            self._congested(BrokerId(link.hello.source))

    def _report_saturation(self, link: ReplicationLink) -> None:
        if link.hello is not None and self._links.get(BrokerId(link.hello.source)) is link:
            self._saturated(BrokerId(link.hello.source))

    def _drop(self, broker: BrokerId, why: str) -> None:
        """Close a link, and report the disconnect without waiting for `connection_lost`."""
        link = self._links.pop(broker, None)
        if link is not None:
            self._unidentified.add(link)  # Until `_on_closed`.
            link.close(why)
            self._disconnected(broker)

    def _on_closed(self, link: ReplicationLink, why: str) -> None:
        self.ends[why.partition(":")[0]] += 1
        if link.is_malformed:
            self.malformed[link.host] += 1
            if self.malformed[link.host].bit_count() == 1:
                _LOG.warning("link with %s closed: %s", link.host, why)
        self._unidentified.discard(link)
        if link.hello is None or link.hello.source == ADMINISTRATOR:
            return
        broker = BrokerId(link.hello.source)
        if self._links.get(broker) is link:
            _LOG.info("link with broker %d ended: %s", broker, why)
            del self._links[broker]
            peer = self._peers.get(broker)
            if self._closing:
                peer = None
            if peer is not None:  # Set first: `disconnected` may call `may_have_ended`.
                self._suspected[broker] = peer
            self._disconnected(broker)
            self._settled()
            self._dial(broker)
            if peer is not None:
                task = asyncio.get_running_loop().create_task(self._probe(broker, peer))
                self._probes.add(task)
                task.add_done_callback(self._probes.discard)

    async def _probe(self, broker: BrokerId, peer: BrokerPeer) -> None:
        """Detect a crashed peer sooner than its ZooKeeper session expires.

        The listener is open for the life of the process, so refused connections show that it has
        exited. A timeout shows nothing, and leaves the decision to the session.
        """
        ended = await self._refuses(peer)
        if self._peers.get(broker) != peer or broker in self._links:
            return
        if not ended:
            self._suspected.pop(broker, None)
        else:
            _LOG.info("broker %d refuses connections: its process has exited", broker)
            self._process_ended(broker, peer.incarnation)

    async def _refuses(self, peer: BrokerPeer) -> bool:
        """Whether the peer's host consistently refuses connections to its listener."""
        refusals = 0
        for _ in range(_PROBES):
            try:
                async with asyncio.timeout(_DIAL_WAIT_S):
                    _, writer = await asyncio.open_connection(peer.host, peer.port)
            except ConnectionRefusedError:
                refusals += 1
                if refusals == _REFUSALS:
                    return True
                pause_s = _REFUSED_S
            except (OSError, TimeoutError):
                return False
            else:  # An exiting process may close its listener last, so keep probing.
                writer.transport.abort()
                refusals = 0
                pause_s = _PROBE_S
            await asyncio.sleep(pause_s)
        return False


def peer_of(internal: str, incarnation: str) -> BrokerPeer:
    """Parse an internal listener's HOST:PORT. Raises LocalProtocolError."""
    host, port = split_address(internal)
    return BrokerPeer(host, port, incarnation)
