"""Creates the readers of a participant."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary

from orderwire.base import (
    ProcessId,
)
from orderwire.messaging.clocks import Clocks
from orderwire.messaging.control import PERSISTENT, VOLATILE
from orderwire.messaging.discovery.finding import DiscoveryReports
from orderwire.messaging.domains import Domains
from orderwire.messaging.drops import DropWatch
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.permissions import (
    require_subscribe,
)
from orderwire.messaging.persistent.endpoints import PersistentEndpoints, reads_log
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.qos import Order, SelectiveTotal
from orderwire.messaging.reader import QUEUE_BYTES_MAX, QUEUE_SAMPLES_MAX, Overflow, Reader
from orderwire.messaging.routing.order_keys import order_from_key
from orderwire.messaging.serialization import decoder_of_views
from orderwire.messaging.subscriber.callbacks import Callback, ErrorHandler
from orderwire.messaging.subscriber.following import (
    ANY_ORDER,
    FollowingDomain,
    FollowingReader,
    LivePart,
)
from orderwire.messaging.subscriber.options import asked_for, check_options, wants_history
from orderwire.messaging.subscriber.status import (
    DeadlineHandler,
    ReaderStatus,
    WriterHandler,
    check_events,
)
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.topics import Decode, Topic
from orderwire.messaging.transient.reader import TransientReader
from orderwire.messaging.transient.transfers import Transfers
from orderwire.net.identity import Identity
from orderwire.records.durability import Durability, Position, Start

_LOG = logging.getLogger(__name__)
CANNOT_HOLD_WARNING = (
    "reader of %r cannot hold the writers of %s, which has a lifetime; a full queue drops its "
    "oldest samples of that order"
)


class Subscribing(DiscoveryReports):
    """The part of `Participant` that creates readers."""

    id: ProcessId
    _identity: Identity
    _owner: LoopThread
    _clocks: Clocks
    _persistent: PersistentEndpoints
    _transfers: Transfers
    _drops: DropWatch | None
    _readers: WeakKeyDictionary[Reader, None]

    def _opened_domains(self) -> Domains:
        raise NotImplementedError

    def _is_connecting(self) -> bool:
        raise NotImplementedError

    def reader(
        self,
        pattern: Topic | str,
        *,
        order: Order | None = None,
        durability: Durability | None = None,
        decode: Decode | None = None,
        callback: Callback | None = None,
        on_error: ErrorHandler | None = None,
        in_thread: bool = False,
        own: bool = True,
        queue_samples_max: int = QUEUE_SAMPLES_MAX,
        queue_bytes_max: int = QUEUE_BYTES_MAX,
        overflow: Overflow | None = None,
        start: Start | None = None,
        deadline_ms: float | None = None,
        on_deadline: DeadlineHandler | None = None,
        on_writer: WriterHandler | None = None,
        zero_copy: bool = False,
    ) -> Reader:
        """Create a reader for a topic, or for all topics that match a pattern.

        Args:
            pattern: A `Topic`, or a pattern such as `chat/*` (one level) or `chat/**` (any number
                of levels).
            order: Match only writers with this order. If omitted, a pattern follows the order of
                each writer, whatever its lifetime. Not allowed with a `Topic`.
            durability: `TransientLocal()` to receive the writers' histories first, or
                `Persistent()`, which `start` implies. Not allowed with a `Topic`.
            decode: Converts a payload to `Sample.data`. Not allowed with a `Topic`.
            callback: Function or coroutine function that receives the samples one at a time.
                Without it, iterate over the reader.
            on_error: Called as `on_error(error, sample)` if the callback raises. By default the
                exception is logged. A `SelectiveTotal` reader, or one with a `Position`, also
                reports a sample that it cannot decode, and stops until `Reader.skip` is called;
                other readers continue. If the reader loses its group or its log, or samples are
                missing there, `sample` is an empty placeholder with the `number` -1.
            in_thread: Run a blocking callback in a dedicated thread instead of the event loop. It
                can publish with `Writer.write_threadsafe`.
            own: Also receive this participant's own messages.
            queue_samples_max: Capacity of the reader's queue, in samples.
            queue_bytes_max: Capacity of the queue in payload bytes, 256 MiB by default. An empty
                queue accepts a sample of any size.
            overflow: Policy for a full queue. The default is `Overflow.HOLD` with `SelectiveTotal`
                and `Overflow.DROP_OLDEST` otherwise. `Overflow.HOLD` makes the writers wait, and
                requires an order without a lifetime.
            start: Where to begin in the log of `Persistent` topics: `"latest"` (the default),
                `"earliest"`, a `datetime`, a `Position`, or a `Sample.token` to continue after that
                sample. A pattern without it reads live only.
            deadline_ms: The longest expected interval between the samples of each topic.
            on_deadline: Called with a `DeadlineEvent` when a topic misses `deadline_ms`, and when
                it resumes. By default each topic's first miss is logged.
            on_writer: Called with a `WriterEvent` when a matching writer appears or is lost. Both
                handlers may be coroutine functions, and run one event at a time.
            zero_copy: Return payloads as read-only `memoryview`s, or as read-only arrays for
                `type=numpy.ndarray`; a `decode` function gets the view. Large payloads from this
                host are then not copied. A view stays valid for as long as it is kept.

        Returns:
            The reader.

        Raises:
            ClosedError: The participant is not open.
            MembershipLostError: The participant was excluded from its discovery domain.
            PermissionDeniedError: The certificate allows none of the requested topics.
            LocalProtocolError: The arguments are invalid or conflict.
        """
        asked = asked_for(pattern, order, decode)
        require_subscribe(self._identity, asked.pattern.text)
        persistent = reads_log(pattern, start, durability, overflow)
        check_events(deadline_ms, on_deadline, on_writer)
        policy = check_options(
            callback, on_error, asked, overflow, queue_samples_max, in_thread, queue_bytes_max
        )
        create: Callable[..., Reader] = Reader
        if persistent:
            create = partial(self._persistent.reader, pattern, start, durability)
        elif wants_history(pattern, durability):
            create = partial(TransientReader, joining=self._is_connecting)
        viewing = decoder_of_views(asked.decode) if zero_copy else None
        options: dict[str, Any] = {
            "decode": viewing or asked.decode,
            "own": own,
            "queue_samples_max": queue_samples_max,
            "queue_bytes_max": queue_bytes_max,
        }
        domains = self._opened_domains()
        self.matching.table.require_reader_capacity(asked.pattern.text)
        domain: TopicDomain | FollowingDomain
        if asked.order is ANY_ORDER:
            part = partial(LivePart if persistent else create, **options)
            open_part = partial(self._open_part, part, overflow)
            names = self._members.names
            clock = self._clocks.clock
            domain = FollowingDomain(names, clock, self.matching, open_part)
            create = create if persistent else FollowingReader
        else:
            domain = domains.of(asked.order)
        reader = create(
            domain,
            asked.pattern,
            callback=callback,
            on_error=on_error,
            in_thread=in_thread,
            overflow=policy,
            **options,
        )
        reader._takes_views = viewing is not None and not persistent
        reader._stops_at_failure = domain.tells_changes or isinstance(start, Position)
        self._readers[reader] = None
        if self._drops is not None:
            self._drops.track(reader)
        if deadline_ms is not None or on_writer is not None:
            threaded = in_thread or isinstance(self._owner.loop, SharedLoop)
            reader._status = ReaderStatus(
                asked.pattern.text, deadline_ms, on_deadline, on_writer, in_thread=threaded
            )
        self._subscribe(domain, reader, reader._status)
        return reader

    def _subscribe(
        self, domain: TopicDomain | FollowingDomain, reader: Reader, status: ReaderStatus | None
    ) -> None:
        if status is not None:
            reader.report_to(status)
        live = reader.durability == VOLATILE or reader in self.matching.table.accepts_volatile
        if live and isinstance(domain, TopicDomain):
            self._add_live_reader(domain, reader)
        else:  # its parts, a history or the log decide where it begins
            domain.add_reader(reader)
        if isinstance(reader, TransientReader):
            self._transfers.add_reader(reader)

    def _add_live_reader(self, domain: TopicDomain, reader: Reader) -> None:
        """Add a reader, with a gate if samples from before a gap may still arrive."""
        starts = self.matching.starts
        parent = reader._parent
        following = None if parent is None else cast(FollowingDomain, parent._domain)
        withdrawn_ns = starts.last_withdrawn_ns(domain.key)
        newest = {}
        if following is None or following.is_opening:  # a later part's topics are new
            newest = domain.overtaking_stamps()
        if withdrawn_ns is None and not newest and "*" not in reader.pattern.text:
            domain.add_reader(reader)
            return
        gate = reader._add_gate(withdrawn_ns or 0)
        for source, stamp in newest.items():
            gate.start_at(source, stamp)
        domain.add_reader(reader)
        token = self.matching.table.token_of(reader)
        parent_token = None if following is None else following.token
        starts.watch(token, reader.pattern.text, domain.key, gate, parent_token)

    def _open_part(
        self, create: Callable[..., Reader], overflow: Overflow | None, parent: Reader, key: str
    ) -> None:
        """Subscribe in one ordering domain for a reader that follows its writers."""
        domains = self._opened_domains()
        self.matching.table.require_reader_capacity(parent.pattern.text)
        known = domains.get(key)  # a key omits some settings of a total-order group
        domain = domains.of(order_from_key(key) if known is None else known.order)
        total = isinstance(domain.order, SelectiveTotal)
        if overflow is Overflow.HOLD and domain.order.lifetime_ns is not None:
            overflow = Overflow.DROP_OLDEST
            _LOG.warning(CANNOT_HOLD_WARNING, parent.pattern.text, domain.order.label)
        part = create(
            domain,
            parent.pattern,
            callback=None,
            on_error=None,
            in_thread=False,
            overflow=overflow or (Overflow.HOLD if total else Overflow.DROP_OLDEST),
        )
        if parent.durability == PERSISTENT:
            part.durability = PERSISTENT
        else:
            self.matching.table.accepts_volatile.add(part)
        part._parent = parent
        part._takes_views = parent._takes_views
        parent._parts.append(part)
        self._subscribe(domain, part, parent._status)
