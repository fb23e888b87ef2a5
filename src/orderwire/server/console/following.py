"""Follows volatile and transient-local topics by polling the participants that write them.

A reader could apply backpressure, so the console requests copies of written samples instead; see
`messaging.flow.tap`. A page therefore shows what was written, whether or not a reader received
it. Writers copy only part of a fast topic, and filters see only those copies.

All users share the feed of a pattern, so `read` applies each user's permissions. A participant that
does not respond is listed under `failures`, and is polled again.
"""

import asyncio
import secrets
from collections import Counter, deque
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from typing import Annotated, NamedTuple

import msgspec

from orderwire.base import NS_PER_MS, LocalProtocolError, OrderwireError, parsed
from orderwire.base.caches import trim
from orderwire.base.names import overlap
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import TOPICS_MAX
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.messaging.discovery.peers import means
from orderwire.messaging.flow.tap import PATTERNS_MAX, TapRequest, TapResponse
from orderwire.messaging.permissions import allows
from orderwire.records.schemas import Schema, SchemaError
from orderwire.server.console.messages import FilterText, TopicName, name_of
from orderwire.server.console.observer import ObservedMember, Observer
from orderwire.server.console.polling import Row, UnavailableError
from orderwire.server.console.rows import Content, SearchText

POLL_S = 0.25
IDLE_S = 5.0
"""A pattern is followed for this long after a browser's last request."""
BUFFER_BYTES_MAX = 8 << 20
"""Per pattern."""
PAGE_MESSAGES = 100
SCHEMAS_MAX = 256
_MESSAGE_BYTES = 512

_decode = msgspec.msgpack.Decoder(TapResponse).decode


class FollowRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A browser's request for new messages."""

    topic: TopicName
    """A name or a pattern."""
    cursor: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]+\.[0-9]{1,18})?\Z")] = ""
    """That of the previous response."""
    key: FilterText = ""
    q: FilterText = ""


class _Message(NamedTuple):
    number: int
    topic: str
    writer: str
    stamp: int
    content: Content
    size: int


class _Feed:
    """The latest messages of one pattern."""

    def __init__(self) -> None:
        self.id = secrets.token_hex(4)
        """Part of each cursor. A cursor of another feed restarts at the oldest message."""
        self.until = 0.0
        """The event loop's time at which the feed ends, unless a browser reads it again."""
        self.polled = asyncio.Event()
        self.messages: deque[_Message] = deque()
        self.written: Counter[str] = Counter()
        """Samples per topic, including those that were not copied."""
        self.persistent: set[str] = set()
        """Matching persistent topics, which the page must read from the brokers instead."""
        self._bytes = 0
        """The total size of `messages`, at most `BUFFER_BYTES_MAX`."""

    def add(self, message: _Message) -> None:
        self.messages.append(message)
        self._bytes += message.size
        while self._bytes > BUFFER_BYTES_MAX:
            self._bytes -= self.messages.popleft().size


class MessagePoller:
    """Polls once for all browsers, and only while one is following."""

    def __init__(self, settings: DomainSettings, members: Mapping[str, str]) -> None:
        self._observer = Observer(settings, members)
        self._feeds: dict[str, _Feed] = {}
        self._numbers = count(1)
        self._previous: dict[str, TapResponse] = {}
        """By address."""
        self._schemas: dict[str, Schema] = {}
        self._polling: dict[str, asyncio.Task[None]] = {}
        self._failures: dict[str, str] = {}
        self._error = ""
        self._task: asyncio.Task[None] | None = None

    async def read(self, wanted: FollowRequest, granted: tuple[str, ...]) -> Row:
        """Return the latest messages that match `granted` too. Raises OrderwireError."""
        Pattern(pattern := name_of(wanted.topic))
        if not any(overlap(pattern, each) for each in granted):
            raise LocalProtocolError(
                f"this console may not show the live messages of {pattern!r} to you; start it with "
                "--follow PATTERN, or `orderwire up` with --web-option=--follow=PATTERN"
            )
        if pattern not in self._feeds and len(self._feeds) >= PATTERNS_MAX:
            raise UnavailableError(
                f"the console already follows {PATTERNS_MAX} patterns; close another page"
            )
        feed = self._feeds.setdefault(pattern, _Feed())
        feed.until = asyncio.get_running_loop().time() + IDLE_S
        if self._task is None:
            self._task = asyncio.create_task(self._run())
        await feed.polled.wait()
        if self._error:
            raise UnavailableError(self._error)
        feed_id, _, after = wanted.cursor.partition(".")
        last = int(after) if feed_id == feed.id else 0
        new = [each for each in feed.messages if each.number > last]
        return {
            "cursor": f"{feed.id}.{new[-1].number if new else last}",
            "written": sum(n for topic, n in feed.written.items() if allows(granted, topic)),
            "persistent": sorted(feed.persistent),
            "failures": sorted(self._failures.values()),
            "rows": await asyncio.to_thread(_rows, new, wanted, granted),
        }

    async def close(self) -> None:
        """Stop polling."""
        if (task := self._task) is not None:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._feeds:
                feeds = dict(self._feeds)
                await self._start_polls(tuple(feeds))
                for pattern, feed in feeds.items():
                    if not feed.polled.is_set():
                        feed.until = loop.time() + IDLE_S
                        feed.polled.set()
                    elif loop.time() > feed.until:
                        del self._feeds[pattern]
                if not self._feeds:
                    await self._stop()  # a browser may return meanwhile
        finally:
            self._task = None
            await self._stop()

    async def _stop(self) -> None:
        for task in self._polling.values():
            task.cancel()
        self._polling, self._previous, self._failures, self._schemas = {}, {}, {}, {}
        await self._observer.leave()

    async def _start_polls(self, patterns: tuple[str, ...]) -> None:
        """Poll each member on its own, so that an unresponsive one delays no other."""
        try:
            members = {each.address: each for each in await self._observer.members(patterns)}
            self._error = ""
        except (OrderwireError, OSError) as error:
            members, self._error = {}, str(error)
        self._polling = {at: task for at, task in self._polling.items() if not task.done()}
        for kept in (self._previous, self._failures):
            for address in kept.keys() - members.keys():
                del kept[address]
        for address in members.keys() - self._polling.keys():
            self._polling[address] = asyncio.create_task(self._poll(members[address], patterns))
        await asyncio.sleep(POLL_S)

    async def _poll(self, member: ObservedMember, patterns: tuple[str, ...]) -> None:
        before = self._previous.get(member.address)
        session, after = (before.session, before.end) if before else (0, 0)
        request = TapRequest(patterns, session, after, frozenset(self._schemas))
        try:
            data = await self._observer.request(member, msgspec.msgpack.encode(request))
            response = parsed(_decode, data, "it may run another release")
        except (OrderwireError, OSError) as error:
            self._failures[member.address] = f"{member.name}: {error}"
            return
        self._failures.pop(member.address, None)
        self._take(member.name, response, before if session == response.session else None)
        self._previous[member.address] = msgspec.structs.replace(response, samples=[], schemas=[])

    def _take(self, writer: str, response: TapResponse, before: TapResponse | None) -> None:
        for fields in response.schemas:
            with suppress(SchemaError):
                defined = Schema(*fields)
                self._schemas[defined.id] = defined
        for pattern, feed in self._feeds.items():
            feed.persistent.update(name for name in response.persistent if means(pattern, name))
            while len(feed.persistent) > PAGE_MESSAGES:
                feed.persistent.pop()
            topics = {at: each for at, each in response.topics.items() if means(pattern, each.name)}
            for at, topic in topics.items():
                earlier = before.topics.get(at) if before else None
                if topic.name in feed.written or len(feed.written) < TOPICS_MAX:
                    feed.written[topic.name] += topic.written - (earlier.written if earlier else 0)
            for each in response.samples:
                if (of := topics.get(each.topic)) is not None:
                    headers = list((each.headers or {}).items())
                    schema = self._schemas.get(of.schema)
                    content = Content(each.key, each.data, headers, schema, each.size)
                    size = _MESSAGE_BYTES + len(each.data) + len(each.key or b"")
                    size += sum(len(name) + len(value) + 128 for name, value in headers)
                    number = next(self._numbers)
                    feed.add(_Message(number, of.name, writer, each.stamp, content, size))
        trim(self._schemas, SCHEMAS_MAX)


def _rows(messages: list[_Message], wanted: FollowRequest, granted: tuple[str, ...]) -> list[Row]:
    key, text, rows = wanted.key.encode(), SearchText(wanted.q), list[Row]()
    for each in sorted(messages, key=lambda each: (each.stamp, each.number), reverse=True):
        if len(rows) == PAGE_MESSAGES:
            break
        if not allows(granted, each.topic) or (key and each.content.key != key):
            continue
        if not wanted.q or each.content.has_text(text):
            time_ms = each.stamp // NS_PER_MS
            source = {"topic": each.topic, "writer": each.writer, "time_ms": time_ms}
            rows.append(each.content.row() | source | {"number": each.number})
    return rows[::-1]
