"""The events and rows of a round, for the checker. It imports nothing from Orderwire.

An event is a JSON object with a `kind`, a time `at` on the monotonic clock, and its site as
`process`. A message's id is the first three words of its text, of which the last is its number.
Its fate is `row`, `dropped`, `window` for a kept message or its trigger, or `frame` if it is large
and sent with best effort. An event with `began` ends an interval. `wall_ns` is the true time.

| Kind | Fields |
|---|---|
| `publish`, `undecodable` | `topic`, `crc`; the first also `id`, `bytes`, `wall_ns`, `fate` |
| `rejected`, `acknowledged` | `id`: DDS refused the write; the MQTT server confirmed it |
| `returned` | `id` of a message that the device has received |
| `status` | The `status` and `text` of the bridge's /readyz, asked for at `began` |
| `fault` | `fault`, its kind |
| `cut` | `began`: a long interruption of the uplink ends |
| `killed` | `what`: `bridge` or `mosquitto`; `wall_ns`; `log`; `dropped`, by the last metrics |
| `exited` | `status` and `log` of a bridge; `asked`, whether it was sent SIGTERM at `began` |
| `stored` | The device has paused, and the bridge reports all messages as stored |
| `logged` | `id`, `bytes`, `kafka_topic` and `offset` of a record that a consumer has received |
| `clock` | `error_s` of the host's clock from now on |
| `offline` | `began`: an outage within one boot, of which the bridge knew |
| `retention` | `starts`: the first offset of each Kafka topic after a retention check |
| `damage` | `start` and `end` of a spool file's changed bytes; `places`: its ids with offsets |
| `started`, `boot` | A bridge's process starts; its host does |
| `spool-deleted` | `began`: the spool had no earlier message |
| `removed` | `id` and `timestamp_ms` of a record that the proxy has removed, or of a deleted row |
| `suspended` | `began`: the bridge's process did not run |
| `restored` | `began`: the time of the backup to which the log has gone back |
| `fetch` | `start_ns` and `end_ns` of a request; `is_late` if the ring has turned since |
| `slow` | `began`: the uplink was limited to `kilobits` per second |
| `transfer` | `bytes` that the host has sent and received since its return at `began` |
| `mqtt-stop` | `began`: the bridge was stopped by one of the `mqtt-` faults |
| `slow-viewer` | `began`: this `viewer` took no samples; `is_frozen`, `reads_log` |
| `viewed`, `viewer-lost` | `viewer`; the `id` that it has taken, or the `count` of an `on_drop` |
| `viewer-excluded` | The `viewer`'s reader has raised `MembershipLostError` |
| `sessions-lost` | `began`: Mosquitto lost its sessions, and the bridge has reconnected |
| `address` | `began`: the host had no address, and has had one again for some seconds |
| `filmed` | `began`: a node published large frames to a bridge with small buffers |
| `vanished` | A node was killed, and its lease lasts `until` then |
| `received`, `joined` | `id` and `crc` that the subscriber got; `ids` that a late one got |
| `incident` | A message between `start_ns` and `end_ns` must open a window |
| `saved` | A file from `start_ns` to `end_ns`: `messages`, `undefined`, `error`, `is_latched` |
"""

import re
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

Event: TypeAlias = dict[str, Any]

MOSQUITTO_SAVE_S = 4.0
"""Mosquitto saves its sessions every second or two, and forgets what happened since."""
STATUS_S = 5.5
"""The longest interval between the status records of a busy bridge."""
CLOCK_S = 1.0
"""How far a timestamp may be off, and how long a bridge may take to follow a step of its clock."""
HEADER_BYTES = 8_192
TRAILER_BYTES = 64
"""Bytes before and after a message in a spool that may be needed to read it."""
DEAD_LETTERS = ""
_NEVER_S = 600.0
_SHORT_QUEUES = {"stall-bridge", "mqtt-retained", "mqtt-short-queue"}
_LOSSY_SESSIONS = {"mqtt-acl", "mqtt-per-listener", "mqtt-expiry", "mqtt-unsaved"}
"""The faults whose servers lose messages only while the bridge is away."""


class LakeRow(NamedTuple):
    """A row of a table, or a dead letter, which has only `crc`."""

    crc: int
    id: str = ""
    robot: str | None = None
    name: str | None = None
    stream: str = ""
    """Differs between the runs of a bridge."""
    stamp_ns: int = 0
    timestamp_ms: int = 0
    offset: int = 0
    table: str = ""
    sequence: int = 0
    """It orders the rows of a round in which offsets were used twice."""


class LakeTables:
    """Reads a lake's tables, and each of their files once."""

    def __init__(self, lake: Path) -> None:
        self._lake = lake
        self._files: dict[str, list[LakeRow]] = {}

    def rows(self) -> dict[str, list[LakeRow]]:
        """Return the committed rows by the name of their round, or under `DEAD_LETTERS`."""
        import pyarrow.parquet as pq
        from deltalake import DeltaTable

        known = self._files
        self._files = {}
        rows = defaultdict(list)
        for table in {each.parents[1] for each in self._lake.glob("*/_delta_log/0*.json")}:
            for file in DeltaTable(table).file_uris():
                if file not in known:
                    stored = pq.read_table(file).to_pylist()
                    known[file] = [_row(each, table.name) for each in stored]
                self._files[file] = known[file]
                for row in known[file]:
                    rows[row.id.partition("/")[0]].append(row)
        return dict(rows)


def text_of(data: Any) -> str:
    """Return a message's text, given a string or the bytes of an image."""
    if isinstance(data, str):
        return data
    return bytes(data).decode(errors="replace").removesuffix("\0")


def id_of(text: str) -> str:
    """Return the id of the message with this text."""
    return " ".join(text.split(" ", 3)[:3])


def _row(stored: dict[str, Any], table: str) -> LakeRow:
    if "reason" in stored:
        return LakeRow(zlib.crc32(stored["value"]))
    text = text_of(stored.get("data") or (stored.get("header") or {}).get("frame_id") or "")
    names = stored["_robot"], stored["_topic_name"], str(stored["_stream"])
    numbers = stored["_stamp_ns"], stored["_timestamp_ms"], stored["_offset"]
    return LakeRow(
        zlib.crc32(text.encode()), id_of(text), *names, *numbers, table, stored["_sequence"]
    )


class Site:
    """One site's history: its device's messages, its bridge's reports, and its rows."""

    def __init__(
        self, name: str, prefix: str, events: Iterable[Event], rows: list[LakeRow]
    ) -> None:
        self.name = name
        self.prefix = prefix
        self.is_dds = name != "plant"
        self.has_ring = name == "blackbox"
        self.of: defaultdict[str, list[Event]] = defaultdict(list)
        for event in events:
            if event["process"] == name:
                self.of[event["kind"]].append(event)
        rejected = {each["id"] for each in self.of["rejected"]}
        self.published = {e["id"]: e for e in self.of["publish"] if e["id"] not in rejected}
        self.faults = {each["fault"] for each in self.of["fault"]}
        self.has_short_queue = not self.is_dds and bool(self.faults & _SHORT_QUEUES)
        """Whether its MQTT server drops messages whenever the bridge falls behind."""
        self.logged = {each["id"]: each for each in reversed(self.of["logged"])}
        """The first record of each message."""
        self.removed = {each["id"]: each for each in self.of["removed"]}
        self.ends = sorted(self.kills("bridge") + self.of["exited"], key=lambda each: each["at"])
        """How each of the site's bridges has ended."""
        self.bridges = self._number_streams(rows)
        self.copies: dict[str, list[LakeRow]] = {}
        """By id, in the order of their first copies."""
        for row in sorted(rows, key=self.position):
            if row.id in self.published or row.id in rejected:
                self.copies.setdefault(row.id, []).append(row)
        self.dead = Counter(row.crc for row in rows if not row.id)
        self.missing = [each for key, each in self.published.items() if key not in self.copies]
        totals = " ".join(map(totals_of, self.of["exited"]))
        self.reported = sum(map(int, re.findall(r"(\d+) dropped in \(\w+\)", totals)))
        # Without its predecessor's spool, a bridge counts all of a writer's samples as earlier.
        uninformed = {self.bridge_at(each["at"]) for each in self.of["spool-deleted"]}
        for index, end in enumerate(self.ends):
            if end["kind"] == "exited" and index not in uninformed:
                self.reported += sum(map(int, re.findall(r"(\d+) earlier in", totals_of(end))))
        if not self.is_dds:  # a DDS bridge reports what its killed predecessor has dropped
            self.reported += sum(each["dropped"] for each in self.kills("bridge"))
        self.looped = sum(map(int, re.findall(r"(\d+) looped out", totals)))

    def bridge_at(self, at: float) -> int:
        """Return the index in `ends` of the bridge that runs at a time, or starts next."""
        return sum(1 for end in self.ends if end["at"] < at)

    def reconnection(self, after: float) -> float:
        """Return when a bridge was next seen connected to its source, or else a much later time."""
        times = (e["at"] for e in self.of["status"] if e["began"] > after and e["connected"])
        return float(next(times, after + _NEVER_S))

    def _number_streams(self, rows: list[LakeRow]) -> dict[str, int]:
        """Find the index in `ends` of each stream's bridge, which its last message shows."""
        indexes: dict[str, int] = {}
        for row in rows:
            if sent := self.published.get(row.id):
                index = self.bridge_at(sent["at"])
                indexes[row.stream] = max(index, indexes.get(row.stream, 0))
        return indexes

    def position(self, row: LakeRow) -> tuple[int, int]:
        """Return a key that sorts a topic's rows without a clock."""
        return self.bridges.get(row.stream, 0), row.sequence if self.of["restored"] else row.offset

    @cached_property
    def first_received(self) -> dict[tuple[int, str], float]:
        """When the first row's message was published, by the bridge's index and the topic."""
        first: dict[tuple[int, str], float] = {}
        for key, sent in self.published.items():
            for row in self.copies.get(key, ()):
                first.setdefault((self.bridges[row.stream], sent["topic"]), sent["at"])
        return first

    @cached_property
    def corrupt(self) -> set[str]:
        """The messages whose bytes in the spool were changed or cut off."""
        return {
            key
            for damage in self.of["damage"]
            for key, offset in damage["places"]
            if key in self.published
            and offset - HEADER_BYTES < damage["end"]
            and damage["start"] < offset + self.published[key]["bytes"] + TRAILER_BYTES
        }

    @cached_property
    def deleted(self) -> set[str]:
        """The messages that never reached the log because their spool was deleted."""
        return {
            sent["id"]
            for deletion in self.of["spool-deleted"]
            for sent in self.missing
            if deletion["began"] < sent["at"] < deletion["at"] and sent["id"] not in self.logged
        }

    @cached_property
    def rolled_back(self) -> set[str]:
        """The messages that may have reached the log between a backup and its restore."""
        return {
            key
            for restore in self.of["restored"]
            for key, sent in self.published.items()
            if sent["at"] < restore["at"] and self.logged.get(key, restore)["at"] > restore["began"]
        }

    def is_lost_unseen(self, message: Event) -> bool:
        """Return whether a fault may have taken a message where its bridge cannot count it."""
        name = message["id"]
        if name in self.rolled_back or (self.has_short_queue and name not in self.logged):
            return True
        return name in self.removed or name in self.deleted or self.server_may_lack(message)

    def kills(self, what: str) -> list[Event]:
        """Return the kills of the bridge or of Mosquitto."""
        return [each for each in self.of["killed"] if each["what"] == what]

    @cached_property
    def lossy_downtimes(self) -> list[tuple[float, float]]:
        """The intervals in which no bridge was connected to a server that loses queued messages."""
        ends = self.ends[:-1] if self.faults & _LOSSY_SESSIONS else []
        return [((e.get("began") or e["at"]) - CLOCK_S, self.reconnection(e["at"])) for e in ends]

    def server_may_lack(self, message: Event) -> bool:
        """Return whether Mosquitto may have confirmed a message, and then not kept it."""
        if any(start < message["at"] < end for start, end in self.lossy_downtimes):
            return True
        if any(e["began"] - CLOCK_S < message["at"] < e["at"] for e in self.of["sessions-lost"]):
            return True
        confirmed = (e["at"] for e in self.of["acknowledged"] if e["id"] == message.get("id"))
        at = next(confirmed, message["at"])
        return any(
            message["at"] < kill["at"] < at + MOSQUITTO_SAVE_S for kill in self.kills("mosquitto")
        )

    def uningested(self) -> list[str]:
        """Describe a message that is in the log, but in no table yet."""
        behind = self.logged.keys() - self.copies.keys() - self.rolled_back
        return [f"{min(behind)} is in the log, but in no table"] if behind else []

    def unarrived(self) -> list[str]:
        """Like `uningested`, but also describe each topic's last message if no table has it.

        The same applies to the expected dead letters.
        """
        found = self.uningested()
        last = {e["topic"]: e for e in self.published.values() if e["fate"] == "row"}
        for each in last.values():
            if each["id"] not in self.copies and not self.is_lost_unseen(each):
                found.append(f"{each['id']} is in no table")
        for each in self.of["undecodable"]:
            if not self.dead[each["crc"]] and not self.server_may_lack(each):
                found.append(f"an undecodable message of {each['topic']} is not a dead letter")
        return found


def totals_of(exited: Event) -> str:
    """Return the line in which a bridge that has exited lists its counts."""
    return "".join(re.findall(r"^stopped: .*", exited["log"], re.M))


def broken_rules(
    rules: Mapping[str, Callable[[Any], Iterable[str]]], site: Site, subject: object
) -> list[tuple[str, str]]:
    """Apply rules to a site or to a view of it. Return each broken one with its description."""
    return [
        (rule, f"{site.name}: {text}") for rule, test in rules.items() for text in test(subject)
    ]
