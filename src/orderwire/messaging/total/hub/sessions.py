"""Applies the ordered operations to the `HubState`. It is deterministic, so all hubs agree.

A message gets its position among the clients' items when the hubs deliver it. A persistent one
gets it only when the appender reports that it is logged, and its client's later messages wait
behind it. So the log has everything that any client has seen, and a refused sample is never seen.
"""

from collections.abc import Collection, Mapping
from typing import assert_never

from msgspec.structs import replace

from orderwire.base import GROUP_SIZE_MAX, ProcessId, RemoteProtocolError, members_of
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.fragments import joined
from orderwire.messaging.total.hub.messages import (
    ACK_BYTES,
    ITEM_BYTES,
    Attached,
    Change,
    Departure,
    Diverged,
    HubDelivery,
    HubRefusal,
    HubStatus,
    Item,
    Logged,
    LogRefused,
    MessagePart,
    Newcomer,
    PartsOrdered,
    PartsTaken,
    Pause,
    Processed,
    Resigned,
    SessionEnded,
    Submit,
    Welcome,
    decode_mask,
    encode,
    encode_mask,
)
from orderwire.messaging.total.hub.state import HubClient, HubState, WaitingMessage
from orderwire.messaging.total.payload import Greeting, decode, encode_greeting

BEHIND_BYTES = 16 << 20
"""A client with more unprocessed items makes their writers wait, unless the log has them."""
BEHIND_BYTES_MAX = 512 << 20
"""Beyond this, its session ends."""
VIEWS_PER_ERA = 1 << 32
NO_LOG = (
    "no voter of the group has brokers, but a voter appends its samples; give the voters "
    "brokers= or address=, and install confluent-kafka there"
)


class HubSessions:
    """One hub's copy of the state."""

    def __init__(self, state: HubState) -> None:
        self.state = state
        self.changed: set[int] = set()
        """The sessions that have new items, another host, or have ended. The hub clears it."""
        self._by_process = {each.member.process: each for each in state.clients.values()}
        self._done: dict[int, int] = {}
        """By session, a `PartsOrdered` that may still be extended."""
        self._overfull: set[int] = set()
        """The sessions that have exceeded `BEHIND_BYTES_MAX`. They end after the operation."""
        self._now = 0
        """The timestamp of the last operation, in nanoseconds."""

    def apply(self, hub: Member, change: Change, stamp: int) -> None:
        """Apply a hub's operation, which has this timestamp."""
        self._now = stamp
        clients = self.state.clients
        if isinstance(change, Submit):
            if (client := clients.get(change.session)) is not None and not client.has_ended:
                self._submit(client, change)
        elif isinstance(change, Attached):
            self._attach(hub, change)
        elif isinstance(change, Processed):
            for session, count in change.counts.items():
                if (client := clients.get(session)) is not None:
                    self._trim(client, count)
        elif isinstance(change, SessionEnded):
            if (client := clients.get(change.session)) is not None and client.turn <= change.turn:
                client.is_clean = change.is_clean
                self._end(client)
        elif change.term == self.state.term:
            self._on_appender_report(change)
        self._finish()

    def install(self, statuses: Mapping[Member, HubStatus]) -> None:
        """Continue with the hubs of a new view."""
        state = self.state
        state.hubs = tuple(sorted(statuses))
        state.voters = tuple(statuses[each].name for each in state.hubs)
        state.loggers = loggers = tuple(each for each in state.hubs if statuses[each].has_log)
        if state.appender not in loggers:
            self._appoint(next(iter(loggers), None))
        if state.appender is None:
            for client in list(state.clients.values()):
                for stream in list(client.streams) if client.waiting else ():
                    self._refuse(HubRefusal(stream, NO_LOG, is_denied=False, is_certain=False))
        self._open()
        self._finish()

    def _finish(self) -> None:
        clients = self.state.clients
        while self._overfull:
            session = min(self._overfull)
            self._overfull.remove(session)
            if session in clients:
                self._end(clients[session])
        for session in list(self._done):
            self._report_done(clients[session])

    # ------------------------------------------------------------------ members

    def _attach(self, hub: Member, attached: Attached) -> None:
        request = attached.request
        state = self.state
        self.changed.add(request.session)
        client = state.clients.get(request.session)
        if client is None and request.start is None and (process := self._free_id()) is not None:
            client = HubClient(
                member=Member(process, request.session),
                name=attached.name,
                identity=attached.identity,
                host=hub,
                turn=request.turn,
            )
            state.clients[request.session] = self._by_process[process] = client
            if state.is_open:
                self._welcome([client])
        elif client is not None and client.name == attached.name and client.turn < request.turn:
            client.host = hub
            client.turn = request.turn
        self._open()

    def _free_id(self) -> ProcessId | None:
        state = self.state
        state.quarantine = {key: end for key, end in state.quarantine.items() if end > self._now}
        free = [each for each in range(GROUP_SIZE_MAX) if each not in self._by_process]
        rested = [each for each in free if each not in state.quarantine]
        return next(map(ProcessId, rested or free), None)

    def _open(self) -> None:
        """Form the first view. It includes each voter's own client, which may have readers."""
        state = self.state
        clients = list(state.clients.values())
        if state.is_open or len(clients) < state.least:
            return
        if {each.name for each in clients}.issuperset(state.voters):
            state.is_open = True
            self._welcome(clients)

    def _welcome(self, newcomers: Collection[HubClient]) -> None:
        state = self.state
        state.view += 1
        members = []
        others = [each for each in state.clients.values() if each.joined]
        for client in newcomers:
            client.joined = state.view
            self._add(others, Newcomer(state.view, client.member, client.identity))
        for each in state.clients.values():
            greeting = b"" if each.greeting is None else encode_greeting(each.greeting)
            members.append(Newcomer(each.joined, each.member, each.identity, greeting))
        for client in newcomers:
            self._add([client], Welcome((state.era, state.view), client.member, members))

    def _end(self, client: HubClient) -> None:
        session = client.member.incarnation
        state = self.state
        client.has_ended = True
        client.parts = []
        self._trim(client, client.first + len(client.items))
        self._done.pop(session, None)
        self.changed.add(session)
        if client.waiting:
            return
        del state.clients[session], self._by_process[client.member.process]
        if not client.is_clean:
            state.quarantine[client.member.process] = self._now + state.quarantine_ns
        if client.joined:
            state.view += 1
            self._add(state.clients.values(), Departure(state.view, client.member.process))

    # ------------------------------------------------------------------ messages

    def _submit(self, client: HubClient, submit: Submit) -> None:
        if submit.after > client.last_number or not client.joined:
            return
        for part in submit.parts:
            if part.number <= client.last_number:
                continue  # sent again after a change of hub
            client.last_number = part.number
            client.untaken_bytes += len(part.payload) + ITEM_BYTES
            client.parts.append(part)
            if not part.has_more:
                parts = client.parts
                client.parts = []
                self._take(client, parts)
        if client.untaken_bytes >= ACK_BYTES:
            client.untaken_bytes = 0
            self._add([client], PartsTaken(client.last_number))

    def _take(self, client: HubClient, parts: list[MessagePart]) -> None:
        state = self.state
        last = parts[-1]
        if last.info is not None and last.info.id == last.stream:
            client.streams[last.stream] = last.info
            state.uses_log = True
        if last.stream in client.streams and state.appender is None:
            self._refuse(HubRefusal(last.stream, NO_LOG, is_denied=False))
        if client.waiting or last.stream in client.streams:
            state.ticket += 1
            client.waiting += 1
            state.waiting.append(WaitingMessage(state.ticket, client.member.incarnation, parts))
        else:
            self._release(client, parts, None)

    def _release(self, source: HubClient, parts: list[MessagePart], causes: bytes | None) -> None:
        """Give a message its position in the order."""
        last = parts[-1]
        session = source.member.incarnation
        destinations = self._destinations(source, last)
        if last.is_greeting:
            self._remember_greeting(source, parts)
        self.state.position += 1
        mask = sum([1 << each.member.process for each in destinations])
        if mask >> source.member.process & 1:
            self._done.pop(session, None)
        elif not source.has_ended:
            self._done[session] = last.number
        process = source.member.process
        ordering = encode_mask(mask), last.stamp, self.state.position, causes
        for part in parts if destinations else ():
            delivery = HubDelivery(process, part.number, part.numbers, part.payload, *ordering)
            self._add(destinations, delivery)
        behind = {each.member.incarnation for each in destinations if each.size > BEHIND_BYTES}
        if not behind <= source.paused_by:
            self._pause(source, source.paused_by | behind)

    def _destinations(self, source: HubClient, part: MessagePart) -> list[HubClient]:
        if part.stream and part.stream not in source.streams:
            return []
        if part.destinations is None:
            clients = list(self.state.clients.values())
        else:
            found = map(self._by_process.get, members_of(decode_mask(part.destinations)))
            clients = [each for each in found if each is not None and each.joined <= part.view]
        if part.stream:
            return [it for it in clients if it.size <= BEHIND_BYTES or not _only_replays(it)]
        return clients

    def _remember_greeting(self, client: HubClient, parts: list[MessagePart]) -> None:
        """Keep a client's readers for later members, which it therefore need not greet."""
        try:
            greeting = decode(joined([each.payload for each in parts]))
        except RemoteProtocolError:
            return  # its destinations count it as malformed
        if not isinstance(greeting, Greeting):
            return
        known = client.greeting or replace(greeting, opened=())
        opened = {each.token: each for each in known.opened if each.token not in greeting.closed}
        opened |= {each.token: replace(each, asks_start=False) for each in greeting.opened}
        client.greeting = replace(known, opened=tuple(opened.values()))
        self.state.uses_log |= any(each.durability == PERSISTENT for each in greeting.opened)

    # ------------------------------------------------------------------ items

    def _add(self, clients: Collection[HubClient], item: Item) -> None:
        data = encode(item)
        for client in clients:
            if client.has_ended:
                continue
            session = client.member.incarnation
            if session in self._done:
                self._report_done(client)
            client.items.append(data)
            client.size += len(data) + ITEM_BYTES
            self.changed.add(session)
            if client.size > BEHIND_BYTES_MAX:
                self._overfull.add(session)

    def _report_done(self, client: HubClient) -> None:
        self._add([client], PartsOrdered(self._done.pop(client.member.incarnation)))

    def _trim(self, client: HubClient, count: int) -> None:
        freed = client.items[: max(0, count - client.first)]
        was_behind = client.size > BEHIND_BYTES // 2
        del client.items[: len(freed)]
        client.first += len(freed)
        client.size -= sum(map(len, freed)) + ITEM_BYTES * len(freed)
        if was_behind and client.size <= BEHIND_BYTES // 2:
            session = client.member.incarnation
            for each in self.state.clients.values():
                if session in each.paused_by:
                    self._pause(each, each.paused_by - {session})

    def _pause(self, client: HubClient, by: set[int]) -> None:
        client.paused_by = by
        self._add([client], Pause(sorted(self.state.clients[each].name for each in by)))

    # ------------------------------------------------------------------ the log

    def _appoint(self, appender: Member | None) -> None:
        self.state.appender = appender
        self.state.term += 1

    def _on_appender_report(self, report: Logged | LogRefused | Resigned | Diverged) -> None:
        state = self.state
        if isinstance(report, Logged):
            state.logged = max(state.logged, report.ticket)
            state.resignations = 0
            state.problem = ""
            self._release_waiting(report.causes)
        elif isinstance(report, LogRefused):
            self._refuse(report.refusal)
        elif isinstance(report, Resigned):
            assert state.appender is not None
            state.resignations += 1
            state.problem = report.why
            loggers = state.loggers
            self._appoint(loggers[(loggers.index(state.appender) + 1) % len(loggers)])
        elif isinstance(report, Diverged):
            self.changed.update(state.clients)
            state.diverged = state.era, report.why
            state.era += 1
            state.logged = 0
            state.clients.clear()
            self._by_process.clear()
            state.waiting.clear()
            self._appoint(state.appender)
        else:
            assert_never(report)

    def _refuse(self, refusal: HubRefusal) -> None:
        for client in self.state.clients.values():
            if client.streams.pop(refusal.stream, None) is not None:
                self._add([client], refusal)
        self._release_waiting({})

    def _release_waiting(self, causes: dict[int, bytes]) -> None:
        state = self.state
        waiting = state.waiting
        state.waiting = []
        blocked = set()
        for message in waiting:
            client = state.clients[message.session]
            needs_log = message.parts[-1].stream in client.streams
            if message.session in blocked or (needs_log and message.ticket > state.logged):
                blocked.add(message.session)
                state.waiting.append(message)
                continue
            client.waiting -= 1
            self._release(client, message.parts, causes.get(message.ticket))
            if client.has_ended and not client.waiting:
                self._end(client)


def _only_replays(client: HubClient) -> bool:
    """Return whether all of a client's readers fetch from the log what they miss."""
    readers = () if client.greeting is None else client.greeting.opened
    return all(each.durability == PERSISTENT for each in readers)
