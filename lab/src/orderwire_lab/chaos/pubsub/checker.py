"""Checks the history of one round. It imports nothing from Orderwire.

A history is a list of JSON objects. Each has a `kind`, a time `at` on the machine's monotonic
clock, and the `process` that recorded it. A sample is identified by its writer's id and the counter
`seq` in its payload. The payload also carries the vector clock of what its writer had read.
A process is one incarnation of a member. Several may run with the same `name` at the same time.

| Kind | Fields |
|---|---|
| `writer`, `reader` | `id`, `channel`, `order`, `durability`, `domain`, `name`; `topics`; `late` |
| | `position`: the name under which a persistent reader commits and resumes |
| | `spread`: whether a persistent topic has `partitions=` |
| | `holds`: whether a reader has `Overflow.HOLD`; `follows`: no `order=` |
| `matched`, `ended` | `id`: a writer matched all readers; an endpoint raised an error or closed |
| `write`, `rejected` | `writer`, `seq`; a write also `topic`, `key`, `clock`, `crc` |
| `flushed` | `writer`, `topic`, `seq` |
| `missed` | `name`, `count`, `domain`: one entry of the result of a flush |
| `commit`, `committed` | `reader`: it began to commit what it has received; the commit returned |
| `deliver` | `reader`, `writer`, `seq`, `topic`, `source`, `crc`, `replayed`, and two counts |
| `drop` | The arguments of `on_drop` |
| `reachable`, `unreachable` | The `name` that `on_member` reported |
| `request`, `handled`, `reply`, `unanswered` | `id`; `deadline`, `name`, `source` or `error` |
| `gone`, `stopped` | The process was killed, or got SIGSTOP |
| `election`, `healed`, `error` | An unclean election; the end of the faults; `text` |
| `started`, `linked` | A member's `name`, `host` and `pid`; the `pid` of a Unix socket's peer |
| `namesake` | The process started while another of its name was running |
| `trimmed` | One partition of each persistent topic has lost its records |
| `transfer`, `finished` | A scene's `transfer`; the `name` of its reader, or its flush's `losses` |
| | `any_order`: whether the transfer's samples may overtake each other |
| `sent`, `taken` | `transfer`, `seq`; whether the write `waited`, or `size` and `dropped_before` |

A violation names one of these rules:

- `duplicate`: A reader receives a sample at most once.
- `integrity`: A sample has its writer's name, topic, payload, key and headers. A write that raised
  delivers nothing.
- `order`: FIFO or causal order holds, except for persistent samples that `counters.out_of_order`
  counts.
- `agreement`: The orders of all `SelectiveTotal` readers have no cycle.
- `total-gap`: A `SelectiveTotal` reader misses nothing until it is excluded. Survivors agree on a
  failed writer's last samples.
- `silent-loss`: `on_drop` or `dropped_before` reports every sample that a volatile reader missed,
  to the reader or its writer. For a killed writer, `on_member` suffices.
- `reader-gap`: A volatile reader is itself notified of every gap between two of its samples from an
  open writer.
- `hold`: A holding reader drops nothing. The interrupted transfer is complete, and neither side
  reports a loss.
- `viewer`: The camera never waits, and the healthy viewer gets every frame.
- `urgent`: The reader takes at most 8 MiB of the transfer while an alarm is on its way, and misses
  nothing of either.
- `namesake`, `first-write`, `overtaken`: The reader takes every sample of the transfer once, and
  neither side reports a loss.
- `gap-count`: A `TransientLocal` reader reports every sample of an open writer that it missed.
- `empty-flush`: Every flushed sample that did not reach a volatile reader's member is in the result
  of a flush.
- `false-report`: A `TransientLocal` reader reports no more than it missed. No flush names a member
  that has only persistent readers, unless a topic's first write came while they were unknown; it
  then counts at most the writes until the reconnection.
- `position`: A resumed reader repeats no committed sample, except after an unclean election.
  `flushed` and `log-hole` cover the samples after its last commit.
- `last-value`: A `TransientLocal` reader ends with each open writer's last value of every key, or
  another writer's later one.
- `flushed`: A flushed persistent sample reaches every reader, unless an unclean election or a trim
  follows its write.
- `log-hole`: The log holds a prefix of each writer's samples; with partitions, only of writers that
  did not fail. A reader is notified of any that it skips.
- `request`: A handler runs at most once, and starts at most 2 s after the request's timeout. The
  reply is that handler's.
- `local-link`: Exactly the members of one host are connected by Unix sockets, according to the
  kernel.
- `recovery`, `error`: After the faults, all members exchange samples and replies, flush and close.
  No call raises an undocumented exception, no view changes, and no reader logs a hole that no layer
  had reported.

Drop reports are counts, so the rules compare totals per ordering domain and cannot tell which
sample a report meant. `flush` and `on_member` report names, so the rules cannot tell which of two
namesakes a report meant either. Ordering rules do not apply to replayed `TransientLocal` samples.
On persistent topics, only readers of the log are checked for causal order; the others are checked
for each writer's order.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import combinations, pairwise
from operator import itemgetter
from typing import Any, TypeAlias

Event: TypeAlias = dict[str, Any]
SampleId: TypeAlias = tuple[str, int]

CLOCK_SLACK_S = 2.0
"""How far recorded times may differ from group time, through scheduling and clock steps."""
ADVERTISED_S = 1.0
"""A member's readers are known this long after `on_member` has reported its connection."""
IN_FLIGHT_BYTES_MAX = 8 << 20
"""What a reader may take from a bulk transfer while an alarm is on its way."""
_WRITER_REASONS = ("unsent", "unconfirmed")
_CAUSAL_ORDERS = ("causal", "published", "total")
_ANY_ORDER = "any order"
"""The ordering domain under which `on_drop` reports a reader without `order=`."""
_SHOWN_MAX = 6


class RoundHistory:
    """The events of a round, indexed."""

    def __init__(self, events: Iterable[Event]) -> None:
        self.of: defaultdict[str, list[Event]] = defaultdict(list)
        for event in events:
            self.of[event["kind"]].append(event)
        self.writers = {each["id"]: each for each in self.of["writer"]}
        self.readers = {each["id"]: each for each in self.of["reader"]}
        self.gone = {each["process"] for each in self.of["gone"]}
        self.ended = {each["id"]: each["at"] for each in self.of["ended"]}
        self.matched = {each["id"]: each["at"] for each in self.of["matched"]}
        self.election_at = max((each["at"] for each in self.of["election"]), default=-1.0)
        self.trimmed_at = max((each["at"] for each in self.of["trimmed"]), default=-1.0)
        rejected = set(map(_id, self.of["rejected"]))
        self.writes = {_id(each): each for each in self.of["write"] if _id(each) not in rejected}
        self.streams: defaultdict[str, dict[str, list[Event]]] = defaultdict(dict)
        """The writes by writer and topic."""
        for write in self.writes.values():
            self.streams[write["writer"]].setdefault(write["topic"], []).append(write)
        self.flushed = {(each["writer"], each["topic"]): each["seq"] for each in self.of["flushed"]}
        self.deliveries: defaultdict[str, list[Event]] = defaultdict(list)
        self.received: defaultdict[str, set[SampleId]] = defaultdict(set)
        self._first_delivered: defaultdict[SampleId, float] = defaultdict(lambda: math.inf)
        for each in self.of["deliver"]:
            self._first_delivered[_id(each)] = min(self._first_delivered[_id(each)], each["at"])
            if _id(each) in self.writes and _id(each) not in self.received[each["reader"]]:
                self.deliveries[each["reader"]].append(each)
                self.received[each["reader"]].add(_id(each))
        self.committed_before = self._inherited("committed")
        """By reader: what earlier readers of its position have certainly committed."""
        self._maybe_committed = self._inherited("commit")

    def local_links(self) -> set[frozenset[str]]:
        """Return the pairs of members that were connected by a Unix socket."""
        by_pid = {each["pid"]: each["name"] for each in self.of["started"]}
        by_process = {each["process"]: each["name"] for each in self.of["started"]}
        pairs = ((by_process[e["process"]], by_pid.get(e["pid"])) for e in self.of["linked"])
        return {frozenset((one, other)) for one, other in pairs if other and other != one}

    def predecessors(self, reader: Event) -> list[Event]:
        """Return the earlier readers with the same position."""
        if (position := reader.get("position")) is None:
            return []
        readers = self.readers.values()
        return [r for r in readers if r.get("position") == position and r["at"] < reader["at"]]

    def _inherited(self, kind: str) -> dict[str, set[SampleId]]:
        last_at = {each["reader"]: each["at"] for each in self.of[kind]}
        return {
            reader["id"]: {
                _id(each)
                for earlier in self.predecessors(reader)
                for each in self.deliveries[earlier["id"]]
                if each["at"] < last_at.get(earlier["id"], -1.0)
            }
            for reader in self.readers.values()
        }

    def sent_by(self, write: Event) -> float:
        """Return the latest time at which a delivered sample can have been sent.

        A write is recorded before its call, which may block. The sample was sent before its first
        delivery, and before its writer's next write.
        """
        following = self.writes.get((write["writer"], write["seq"] + 1))
        return min(self._first_delivered[_id(write)], following["at"] if following else math.inf)

    def is_open(self, endpoint: Event) -> bool:
        """Whether a writer or reader was still in use at the end."""
        return endpoint["id"] not in self.ended and endpoint["process"] not in self.gone

    def open_readers(self, durability: str) -> list[Event]:
        """Return the readers of this durability that were still in use at the end."""
        readers = self.readers.values()
        return [each for each in readers if each["durability"] == durability and self.is_open(each)]

    def streams_for(self, reader: Event) -> Iterator[tuple[Event, list[Event]]]:
        """Yield each writer of the reader's channel with its writes, once per topic."""
        for writer in self.writers.values():
            if writer["channel"] == reader["channel"]:
                for writes in self.streams[writer["id"]].values():
                    yield writer, writes

    def owed(self, reader: Event, writer: Event, writes: list[Event]) -> list[Event]:
        """Return the writes from the first one for which the reader was matched."""
        matched_at = self.matched.get(writer["id"], -1.0)
        received = {_id(each) for each in self.deliveries[reader["id"]] if not each["replayed"]}
        for index, write in enumerate(writes):
            if reader["at"] < matched_at < write["at"] or _id(write) in received:
                return writes[index:]
        return []

    def missing(self, reader: Event, writes: list[Event]) -> list[Event]:
        """Return the writes that the reader never received, and that are after its position."""
        known = self.received[reader["id"]] | self._maybe_committed[reader["id"]]
        return [each for each in writes if _id(each) not in known]

    def skipped(self, reader: Event, writes: list[Event]) -> list[Event]:
        """Return the missing writes that precede one that the reader received."""
        received = self.received[reader["id"]]
        last = max((each["seq"] for each in writes if _id(each) in received), default=0)
        return [each for each in self.missing(reader, writes) if each["seq"] < last]

    def reported_to_reader(self, reader: Event) -> int:
        """Return how many losses `on_drop` or `Sample.dropped_before` reported, which overlap."""
        counted = sum(each["count"] for each in self.drops_for(reader))
        return int(max(counted, sum(d["dropped_before"] for d in self.deliveries[reader["id"]])))

    def drops_for(self, reader: Event) -> list[Event]:
        """Return the `on_drop` reports about a reader. A history's reader counts for itself."""
        durability = reader["durability"]
        return [
            each
            for each in self._drops(reader)
            if each["reason"] not in _WRITER_REASONS
            and each.get("durability", durability) == durability
            and (
                each["channel"] == reader["channel"]
                if each["channel"]
                else durability != "transient"
            )
        ]

    def reported_to_writer(self, writer: Event) -> int:
        """Return how many losses `on_drop` reported, summed over the destinations."""
        drops = self._drops(writer)
        return sum(each["count"] for each in drops if each["reason"] in _WRITER_REASONS)

    def reported_unreachable(self, reader: Event, writer: Event) -> bool:
        """Whether `on_member` reported the loss of what may be the writer's incarnation."""
        return any(
            (each["process"], each["name"]) == (reader["process"], writer["name"])
            and each["at"] > writer["at"]
            for each in self.of["unreachable"]
        )

    def running(self, name: str, at: float) -> int:
        """Return how many processes had this name at a time."""
        gone = {each["process"] for each in self.of["gone"] if each["at"] < at}
        started = (each for each in self.of["started"] if each["at"] < at)
        return sum(each["name"] == name and each["process"] not in gone for each in started)

    def reported_by_flushes(self) -> Counter[tuple[str, str, str]]:
        """Return the losses by process, ordering domain and member, whichever writer flushed."""
        reported: Counter[tuple[str, str, str]] = Counter()
        for each in self.of["missed"]:
            reported[each["process"], each["domain"], each["name"]] += each["count"]
        return reported

    def in_transfer(self, kind: str, transfer: str) -> list[Event]:
        """Return a transfer's events of one kind."""
        return [each for each in self.of[kind] if each["transfer"] == transfer]

    def _drops(self, endpoint: Event) -> list[Event]:
        domains = endpoint["domain"], _ANY_ORDER if endpoint.get("follows") else None
        drops = (each for each in self.of["drop"] if each["process"] == endpoint["process"])
        return [each for each in drops if each["domain"] in domains]


def _id(event: Event) -> SampleId:
    return event["writer"], event["seq"]


def _named(events: list[Event]) -> str:
    names = ", ".join(f"{each['writer']}#{each['seq']}" for each in events[:_SHOWN_MAX])
    return names + (f" and {len(events) - _SHOWN_MAX} more" if len(events) > _SHOWN_MAX else "")


def _duplicate(history: RoundHistory) -> Iterator[str]:
    counts = Counter((each["reader"], *_id(each)) for each in history.of["deliver"])
    for (reader, writer, seq), count in counts.items():
        if count > 1:
            yield f"{reader} received {writer}#{seq} {count} times"


def _integrity(history: RoundHistory) -> Iterator[str]:
    for each in history.of["deliver"]:
        what = f"{each['reader']} received {_named([each])}"
        if (write := history.writes.get(_id(each))) is None:
            yield f"{what}, which no write accepted"
            continue
        writer = history.writers[each["writer"]]
        if each["source"] != writer["name"]:
            yield f"{what} with the source {each['source']!r}"
        if each["topic"] != write["topic"]:
            yield f"{what} on the topic {each['topic']!r}"
        if writer["channel"] != history.readers[each["reader"]]["channel"]:
            yield f"{what} without subscribing to it"
        if each["crc"] != write["crc"]:
            yield f"{what} with another payload, key or headers"


def _ordered(history: RoundHistory, reader: Event) -> list[Event]:
    """Return the deliveries to which the order applies. Histories are merged only by time."""
    deliveries = history.deliveries[reader["id"]]
    return [d for d in deliveries if not (reader["durability"] == "transient" and d["replayed"])]


def _order(history: RoundHistory) -> Iterator[str]:
    for reader in history.readers.values():
        if reader["order"] == "unordered":
            continue
        seen: dict[str, tuple[int, Event]] = {}
        inversions = 0
        # A cause that was read from the log precedes its effect only at readers of the log.
        causal = reader["order"] in _CAUSAL_ORDERS and all(
            (writer["durability"] == "persistent") == (reader["durability"] == "persistent")
            for writer, _ in history.streams_for(reader)
        )
        for each in _ordered(history, reader):
            known, successor = seen.get(each["writer"], (0, each))
            if known >= each["seq"] and (inversions := inversions + 1) > each["out_of_order"]:
                yield f"{reader['id']} received {_named([each])} after {_named([successor])}"
            clock = history.writes[_id(each)]["clock"] if causal else {}
            for writer, seq in (clock | {each["writer"]: each["seq"]}).items():
                if writer not in seen or seq > seen[writer][0]:
                    seen[writer] = seq, each


def _agreement(history: RoundHistory) -> Iterator[str]:
    graph: TopologicalSorter[SampleId] = TopologicalSorter()
    for reader in history.readers.values():
        deliveries = _ordered(history, reader)
        if reader["order"] == "total" and not any(each["out_of_order"] for each in deliveries):
            for earlier, later in pairwise(deliveries):
                graph.add(_id(later), _id(earlier))
    try:
        graph.prepare()
    except CycleError as error:
        cycle = [history.writes[each] for each in error.args[1]]
        yield f"the readers' orders form a cycle: {_named(cycle)}"


def _total_gap(history: RoundHistory) -> Iterator[str]:
    survivors = history.open_readers("volatile")
    stable = set().union(*(history.received[each["id"]] for each in survivors))
    for reader in history.readers.values():
        if (reader["order"], reader["durability"]) != ("total", "volatile"):
            continue
        for writer, writes in history.streams_for(reader):
            owed = history.owed(reader, writer, writes)
            missing = history.skipped(reader, owed)
            if not missing and history.is_open(reader):
                missing = history.missing(reader, owed)
                if not history.is_open(writer):  # all survivors deliver its last samples, or none
                    missing = [each for each in missing if _id(each) in stable]
            if missing:
                yield f"{reader['id']} missed {_named(missing)} as a member of the group"


def _silent_loss(history: RoundHistory) -> Iterator[str]:
    """Counts name no sample, so look for readers that missed more than the counts can cover."""
    missed: defaultdict[str, dict[str, list[Event]]] = defaultdict(dict)
    for reader in history.open_readers("volatile"):
        for writer, writes in history.streams_for(reader) if reader["order"] != "total" else ():
            if history.is_open(writer) or not history.reported_unreachable(reader, writer):
                missing = history.missing(reader, history.owed(reader, writer, writes))
                missed[reader["channel"]].setdefault(reader["id"], []).extend(missing)
    for by_reader in missed.values():
        sizes = range(1, len(by_reader) + 1)
        for readers in (each for size in sizes for each in combinations(by_reader, size)):
            samples = [write for reader in readers for write in by_reader[reader]]
            covered = sum(history.reported_to_reader(history.readers[each]) for each in readers)
            for writer_id, count in Counter(each["writer"] for each in samples).items():
                covered += min(count, history.reported_to_writer(history.writers[writer_id]))
            if covered < len(samples):
                yield (
                    f"{' and '.join(readers)} missed {len(samples)} samples, of which {covered} "
                    f"were reported: {_named(samples)}"
                )
                break


def _gap_count(history: RoundHistory) -> Iterator[str]:
    for reader in history.open_readers("transient"):
        missing = [
            each
            for writer, writes in history.streams_for(reader)
            if history.is_open(writer)
            for each in history.missing(reader, history.owed(reader, writer, writes))
        ]
        if len(missing) > (reported := history.reported_to_reader(reader)):
            yield f"{reader['id']} missed {_named(missing)}, of which {reported} were reported"


def _empty_flush(history: RoundHistory) -> Iterator[str]:
    """A flush reports by name, so its count must cover the readers of all namesakes together."""
    unclaimed: defaultdict[str, Counter[tuple[str, str, str]]]
    unclaimed = defaultdict(history.reported_by_flushes)  # by channel
    for reader in history.open_readers("volatile"):
        missing: defaultdict[str, list[Event]] = defaultdict(list)
        for writer, writes in history.streams_for(reader) if reader["order"] != "total" else ():
            if history.is_open(writer):
                owed = history.missing(reader, history.owed(reader, writer, writes))
                flushed = history.flushed.get((writer["id"], writes[0]["topic"]), 0)
                missing[writer["process"]] += [each for each in owed if each["seq"] <= flushed]
        arrived = sum(d["count"] for d in history.drops_for(reader) if d["reason"] != "lost")
        for process, samples in missing.items():
            reported = unclaimed[reader["channel"]]
            place = process, reader["domain"], reader["name"]
            count = reported[place]
            reported[place] -= min(count, max(0, len(samples) - arrived))
            if len(samples) > count + arrived:
                yield (
                    f"{reader['id']} missed the flushed samples {_named(samples)}, but the flushes "
                    f"reported {count}"
                )


def _false_report(history: RoundHistory) -> Iterator[str]:
    for reader in history.open_readers("transient"):
        if reader["late"] or reader["order"] == "total":
            continue  # reports do not distinguish it from an earlier reader
        missing = sum(
            len(history.missing(reader, writes) if history.is_open(writer) else writes)
            for writer, writes in history.streams_for(reader)
        )
        drops = history.drops_for(reader)
        lost = sum(each["count"] for each in drops if each["reason"] == "lost")
        marked = sum(each["dropped_before"] for each in history.deliveries[reader["id"]])
        marked -= sum(each["count"] for each in drops) - lost
        if max(lost, marked) > missing:
            yield f"{reader['id']} missed {missing} samples, but {max(lost, marked)} were reported"
    readers, writers = history.readers.values(), history.writers.values()
    live = {
        (each["name"], each["domain"]) for each in readers if each["durability"] != "persistent"
    }
    logged = {(each["name"], each["domain"]) for each in readers} - live
    for (process, domain, name), count in history.reported_by_flushes().items():
        if (name, domain) in logged and count > sum(
            _assumed_volatile(history, writer, name)
            for writer in writers
            if (writer["process"], writer["domain"]) == (process, domain)
        ):
            yield f"{process} reported {count} for {name}, which reads the log, in {domain}"


def _assumed_volatile(history: RoundHistory, writer: Event, name: str) -> int:
    """Count the writes from a topic's first one until the writer knew a member's readers."""
    count = 0
    absences = list(_absences(history, writer, name))
    for writes in history.streams[writer["id"]].values():
        known_at = max((end for start, end in absences if start < writes[0]["at"]), default=-1.0)
        count += sum(each["at"] < known_at for each in writes)
    return count


def _absences(history: RoundHistory, writer: Event, name: str) -> Iterator[tuple[float, float]]:
    """Yield the periods in which a member's readers were unknown to a writer."""
    processes = {each["process"] for each in history.readers.values() if each["name"] == name}
    starts = [-1.0, *(each["at"] for each in history.of["gone"] if each["process"] in processes)]
    starts += [each["at"] for each in history.of["namesake"] if each["process"] in processes]
    matches = [each["at"] for each in history.of["matched"] if each["id"] == writer["id"]]
    reconnections = []
    connections = 0  # a new incarnation may connect before the old one times out
    for each in sorted(history.of["reachable"] + history.of["unreachable"], key=itemgetter("at")):
        if (each["process"], each["name"]) != (writer["process"], name):
            continue
        if each["kind"] == "reachable":
            connections += 1
            reconnections.append(each["at"])
        elif (connections := max(0, connections - 1)) < max(1, history.running(name, each["at"])):
            starts.append(each["at"])
    for start in starts:
        ends = [at for at in matches if at > start]
        ends += [at + ADVERTISED_S for at in reconnections if at > start]
        yield start, min(ends, default=math.inf)


def _reader_gap(history: RoundHistory) -> Iterator[str]:
    """The reader itself learns of a gap, also if it was closed since."""
    for reader in history.readers.values():
        if reader["durability"] != "volatile" or reader["order"] == "total":
            continue
        if reader["process"] in history.gone:
            continue  # `on_drop` may have been due
        if reader["order"] == "unordered" and not history.is_open(reader):
            continue  # overtaken samples may have been in flight
        received = history.received[reader["id"]]
        skipped = []
        for writer, writes in history.streams_for(reader):
            first = min((each["seq"] for each in writes if _id(each) in received), default=0)
            if history.is_open(writer):
                skipped += [each for each in history.skipped(reader, writes) if each["seq"] > first]
        if len(skipped) > (reported := history.reported_to_reader(reader)):
            yield f"{reader['id']} skipped {_named(skipped)}, of which {reported} were reported"


def _incomplete(history: RoundHistory, transfer: str) -> Iterator[str]:
    """A scene's reader takes every sample once, and neither side reports a loss for it."""
    for scene in history.in_transfer("transfer", transfer):
        name, taken = scene["name"], history.in_transfer("taken", transfer)
        sent = [each["seq"] for each in history.in_transfer("sent", transfer)]
        numbers = [each["seq"] for each in taken]
        if (sorted(numbers) if scene.get("any_order") else numbers) != sent:
            yield f"{name} took {len(taken)} samples of {transfer!r}, not the {len(sent)} in order"
        if dropped := sum(each["dropped_before"] for each in taken):
            yield f"{name} was notified of {dropped} missing samples of {transfer!r}"
        if not (finished := history.in_transfer("finished", transfer)):
            yield f"the transfer {transfer!r} to {name} did not finish"
        elif lost := sum(each["losses"].get(name, 0) for each in finished):
            yield f"the flush of {transfer!r} reported {lost} for {name}"


def _hold(history: RoundHistory) -> Iterator[str]:
    yield from _incomplete(history, "held")
    for reader in history.readers.values():
        drops = history.drops_for(reader) if reader.get("holds") else ()
        if count := sum(each["count"] for each in drops if each["reason"] == "dropped"):
            yield f"{reader['id']} dropped {count} samples instead of holding its writers"


def _viewer(history: RoundHistory) -> Iterator[str]:
    yield from _incomplete(history, "frames")
    for each in history.in_transfer("sent", "frames"):
        if each["waited"]:
            yield f"{each['process']} waited for a stopped viewer before frame {each['seq']}"


def _urgent(history: RoundHistory) -> Iterator[str]:
    yield from _incomplete(history, "bulk")
    yield from _incomplete(history, "alarms")
    sent_at = {each["seq"]: each["at"] for each in history.in_transfer("sent", "alarms")}
    bulk = history.in_transfer("taken", "bulk")
    for alarm in history.in_transfer("taken", "alarms"):
        since = sent_at.get(alarm["seq"], math.inf)
        ahead = sum(each["size"] for each in bulk if since < each["at"] < alarm["at"])
        if ahead > IN_FLIGHT_BYTES_MAX:
            yield f"alarm {alarm['seq']} waited for {ahead} bytes of another ordering domain"


def _namesake(history: RoundHistory) -> Iterator[str]:
    for each in history.of["transfer"]:
        if each["transfer"].startswith("scan/"):
            yield from _incomplete(history, each["transfer"])


def _first_write(history: RoundHistory) -> Iterator[str]:
    return _incomplete(history, "plant/first")


def _overtaken(history: RoundHistory) -> Iterator[str]:
    yield from _incomplete(history, "map")
    yield from _incomplete(history, "poses")


def _position(history: RoundHistory) -> Iterator[str]:
    for reader, committed in history.committed_before.items():
        repeated = [each for each in history.deliveries[reader] if _id(each) in committed]
        if repeated and history.election_at < 0:
            yield f"{reader} received the committed samples {_named(repeated)} again"


def _replaces(history: RoundHistory, one: Event, other: Event) -> bool:
    """Whether a write by another writer may be the later one in group time."""
    if one["writer"] == other["writer"]:
        return False
    return bool(one["at"] > other["at"] - CLOCK_SLACK_S or history.sent_by(one) > other["at"])


def _last_value(history: RoundHistory) -> Iterator[str]:
    for reader in history.open_readers("transient"):
        values: dict[tuple[str, str, str], int] = {}
        by_key: defaultdict[tuple[str, str], list[Event]] = defaultdict(list)
        for each in history.deliveries[reader["id"]]:
            write = history.writes[_id(each)]
            by_key[write["topic"], write["key"]].append(write)
            place = write["writer"], write["topic"], write["key"]
            if reader["order"] != "unordered" or each["seq"] > values.get(place, 0):
                values[place] = each["seq"]
        stale = [
            last
            for writer, writes in history.streams_for(reader)
            if history.is_open(writer)
            for key, last in {each["key"]: each for each in writes}.items()
            if values.get((writer["id"], last["topic"], key)) != last["seq"]
            and not any(_replaces(history, each, last) for each in by_key[last["topic"], key])
        ]
        if stale:
            yield f"{reader['id']} did not end with the last values {_named(stale)}"


def _flushed(history: RoundHistory) -> Iterator[str]:
    for reader in history.open_readers("persistent"):
        missing = [
            each
            for writer, writes in history.streams_for(reader)
            for each in history.missing(reader, writes)
            if each["seq"] <= history.flushed.get((writer["id"], each["topic"]), 0)
            and each["at"] > max(history.election_at, history.trimmed_at)
        ]
        if missing:
            yield f"{reader['id']} missed the flushed samples {_named(missing)}"


def _log_hole(history: RoundHistory) -> Iterator[str]:
    for reader in history.open_readers("persistent"):
        streams = history.streams_for(reader)
        holes = [each for _, writes in streams for each in history.skipped(reader, writes)]
        holes = [each for each in holes if each["at"] > history.trimmed_at]
        # A late reader sees only the log, whose partitions hold prefixes of each stream's shares.
        in_log = [
            each
            for each in holes
            if reader["late"] and each["at"] > history.election_at
            if not reader.get("spread") or history.is_open(history.writers[each["writer"]])
        ]
        reported = sum(map(history.reported_to_reader, [*history.predecessors(reader), reader]))
        if in_log:
            yield f"{reader['id']} read a log without {_named(in_log)}, but with later samples"
        elif len(holes) > reported:
            yield f"{reader['id']} skipped {_named(holes)}, of which {reported} were reported"


def _request(history: RoundHistory) -> Iterator[str]:
    requests = {each["id"]: each for each in history.of["request"]}

    def straddles_stop(request: Event, handled: Event) -> bool:
        """SIGSTOP can separate a recorded time from the call that it describes."""
        return any(
            request["at"] < stop["at"] < request["deadline"]
            and stop["process"] in (request["process"], handled["process"])
            for stop in history.of["stopped"]
        )

    handled: dict[str, Event] = {}
    for each in history.of["handled"]:
        if (request := requests.get(each["id"])) is None:
            yield f"{each['process']} handled {each['id']}, which was never requested"
        elif handled.setdefault(each["id"], each) is not each:
            yield f"request {each['id']} ran twice"
        elif each["at"] > request["deadline"] + CLOCK_SLACK_S and not straddles_stop(request, each):
            late_s = each["at"] - request["deadline"]
            yield f"{each['process']} started request {each['id']} {late_s:.1f} s after its timeout"
    for each in history.of["reply"]:
        responder = handled.get(each["id"], {}).get("name")
        if (each["source"], each["text"]) != (responder, f"{each['id']} {responder}"):
            yield f"request {each['id']} got the reply {each['text']!r} from {each['source']}"
    for each in history.of["unanswered"]:
        if each["error"] == "NoRespondersError" and each["id"] in handled:
            yield f"request {each['id']} ran although it raised NoRespondersError"


def unconnected(history: RoundHistory) -> Iterator[str]:
    """Yield the volatile topics and requesters that have not worked since the faults ended."""
    healed_at = max((each["at"] for each in history.of["healed"]), default=-1.0)
    for reader in history.open_readers("volatile"):
        received = (history.writes[each] for each in history.received[reader["id"]])
        fresh = {(each["writer"], each["topic"]) for each in received if each["at"] > healed_at}
        for writer in history.writers.values():
            active = writer["durability"] == "volatile" and history.is_open(writer)
            if writer["channel"] == reader["channel"] and active:
                for topic in writer["topics"]:
                    if (writer["id"], topic) not in fresh:
                        yield f"{reader['id']} receives nothing from {writer['id']} on {topic}"
    for endpoints in (history.readers, history.writers):
        latest = {(e["process"], e["channel"], e["durability"]): e for e in endpoints.values()}
        for each in latest.values():
            running = each["durability"] == "volatile" and each["process"] not in history.gone
            if running and each["id"] in history.ended:
                yield f"{each['id']} has not been replaced"
    served = {each["process"] for each in history.of["reply"] if each["at"] > healed_at}
    for process in sorted({each["process"] for each in history.of["request"]} - history.gone):
        if process not in served:
            yield f"{process} gets no replies"


def _recovery(history: RoundHistory) -> Iterator[str]:
    for writer in filter(history.is_open, history.writers.values()):
        for topic, writes in history.streams[writer["id"]].items():
            if history.flushed.get((writer["id"], topic), 0) < writes[-1]["seq"]:
                yield f"{writer['id']} cannot flush {topic}"


def _local_link(history: RoundHistory) -> Iterator[str]:
    hosts = {each["name"]: each["host"] for each in history.of["started"]}
    links = history.local_links()
    for one, other in combinations(sorted(hosts), 2):
        if (linked := frozenset((one, other)) in links) != (hosts[one] == hosts[other]):
            found = "a local link between hosts" if linked else "one host but no local link"
            yield f"{one} and {other} have {found}"


def _error(history: RoundHistory) -> Iterator[str]:
    return (f"{each['process']}: {each['text']}" for each in history.of["error"])


RULES: dict[str, Callable[[RoundHistory], Iterator[str]]] = {
    "duplicate": _duplicate,
    "integrity": _integrity,
    "order": _order,
    "agreement": _agreement,
    "total-gap": _total_gap,
    "silent-loss": _silent_loss,
    "reader-gap": _reader_gap,
    "hold": _hold,
    "viewer": _viewer,
    "urgent": _urgent,
    "namesake": _namesake,
    "first-write": _first_write,
    "overtaken": _overtaken,
    "gap-count": _gap_count,
    "empty-flush": _empty_flush,
    "false-report": _false_report,
    "position": _position,
    "last-value": _last_value,
    "flushed": _flushed,
    "log-hole": _log_hole,
    "request": _request,
    "recovery": _recovery,
    "local-link": _local_link,
    "error": _error,
}
EVENTUAL = (
    "total-gap",
    "silent-loss",
    "reader-gap",
    "gap-count",
    "empty-flush",
    "false-report",
    "last-value",
    "flushed",
    "log-hole",
    "recovery",
    "local-link",
)
"""Rules that further events can still satisfy."""


def check(history: RoundHistory) -> list[tuple[str, str]]:
    """Return each broken rule with its description."""
    return [(name, text) for name, rule in RULES.items() for text in rule(history)]
