"""The rules for one round. Like `history`, it shares no code with what it checks.

The evidence consists of the devices' journals, the bridges' output, the log and the tables. A
violation names one of these rules:

- `silent-loss`: Each published message is in a table or in its bridge's counts. A DDS bridge whose
  saved counts are corrupt reports its restart as a gap. A bridge need not count a deleted spool,
  removed or rolled-back records, the overflow of a short queue, the 4 s before a kill of Mosquitto,
  large best-effort frames, or what a server loses with a session or during a stop; the lake must
  report them.
- `false-report`: No more are counted than are missing, except that a killed DDS bridge's last 4 s
  may be counted too.
- `needless-loss`: Only images, oversized, deleted or removed messages, and DDS samples from around
  a restart or a suspension are missing. Corruption may also cost a message that it hits or precedes
  by at most 8 KiB, where its header can be.
- `duplicate`: A message has one row, except in the cases that the reference on bridges lists.
  `gap_checker` requires a `duplicate` gap for those.
- `returned`: No device receives its own messages.
- `integrity`, `order`: A row has its message's content, topic and site. Each topic keeps its order,
  unless Mosquitto was killed.
- `exit-status`: A bridge ends only when asked to, and with status 1 exactly if it reports a loss.
- `readiness`: `/readyz` fails during a cut of over 8 s, and when the spool is full.
- `timestamp`: `_timestamp_ms` and `_stamp_ns` are the true time, within 1 s, unless the clock was
  wrong while it could be uploaded. This includes samples that were spooled before a correction in
  the same boot.
- `expired`: After a clock fault, the round waits until retention has deleted a test record of 1970.
  The log must still have all of the bridges' records.
- `starvation`: On a slow uplink, small messages are logged within 5 s, and the large one within
  twice its transmission time plus 15 s.
- `transfer`: A returning site's interface carries at most twice the bytes of its own records, plus
  1 MB.
- `viewer-cost`: While a viewer is slow, each message is logged within 5 s, even an image.
- `viewer-loss`: A viewer gets each logged message once and in order, or `on_drop` counts it, and
  counts no more than it lacks. A viewer that reads the log lacks none. Only one that was frozen for
  over 5 s may instead be excluded from its discovery domain, which its reader must raise.
- `recovery`: After the faults, `/readyz` passes, the ingest is running, and the last messages and
  the dead letters arrive.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise

from orderwire_lab.chaos.edge.history import (
    CLOCK_S,
    MOSQUITTO_SAVE_S,
    Event,
    LakeRow,
    Site,
    broken_rules,
    totals_of,
)

BRIDGE_SAVE_S = 4.0
"""A DDS bridge that ends may lose, or its successor may count, the samples of this interval."""
LATE_S = 5.0
"""How long a small message may take beside a large one, and any message beside a slow viewer."""
EXCLUSION_S = 5.0
"""Half of the failure-detection timeout. A shorter suspension must not exclude a viewer."""
TRANSFER_EXTRA_BYTES = 1_000_000
_LARGE_BYTES = 100_000
_SHOWN_MAX = 4
_DEEP_TOPICS = ("odom", "cmd_vel")
"""The robot's writers that keep enough samples to outlast any stall of the bridge."""


def _some(ids: Iterable[str]) -> str:
    listed = list(ids)
    return f"{len(listed)}, such as {', '.join(listed[:_SHOWN_MAX])}"


def silent_loss(site: Site) -> Iterator[str]:
    """Every published message is in a table, or is counted in its bridge's totals."""
    expected = [each for each in site.missing if each["fate"] not in ("window", "frame")]
    missing = [each["id"] for each in expected if not site.is_lost_unseen(each)]
    if len(missing) > site.reported + _uncountable(site):
        yield f"{site.reported} messages are reported, but missing are {_some(missing)}"


def _uncountable(site: Site) -> int:
    """Count the losses that a DDS bridge cannot count because its state was deleted or corrupt.

    They are a killed predecessor's drops, and the samples before the bridge's first ones.
    Corruption must have been reported as a gap.
    """
    count = 0
    for fault in site.of["damage"] + site.of["spool-deleted"]:
        bridge = site.bridge_at(fault["at"])
        if not site.is_dds or fault.get("places") or not 0 < bridge < len(site.ends):
            continue
        is_deleted = fault["kind"] == "spool-deleted"
        if is_deleted or "cannot count what the restart has missed" in site.ends[bridge]["log"]:
            count += site.ends[bridge - 1].get("dropped", 0)
            count += sum(
                fault["at"] < each["at"] < site.first_received.get((bridge, each["topic"]), 0)
                for each in site.missing
            )
    return count


def false_report(site: Site) -> Iterator[str]:
    """A bridge counts no more losses than there are missing messages.

    The exception is a count across a kill, which is an upper bound.
    """
    slack = sum(
        kill["at"] - BRIDGE_SAVE_S < each["at"] < kill["at"]
        if site.is_dds
        else each["fate"] != "row"
        for kill in site.of["killed"]
        for each in site.published.values()
    )
    missing = sum(each["id"] not in site.removed for each in site.missing)
    if site.reported > missing + slack:
        yield f"{site.reported} messages are reported, but only {missing} are missing"


def needless_loss(site: Site) -> Iterator[str]:
    """Faults cost only images, messages that they hit, and what DDS sent to no bridge."""
    missing = [
        each["id"]
        for each in site.missing
        if each["fate"] == "row"
        and each["id"] not in site.corrupt
        and not site.is_lost_unseen(each)
        and not (site.is_dds and _dds_may_lose(site, each))
    ]
    if missing:
        yield f"missing are {_some(missing)}"


def _dds_may_lose(site: Site, message: Event) -> bool:
    """Return whether a message is an image, or from around the end or the start of a bridge."""
    return message["topic"] not in _DEEP_TOPICS or is_near_downtime(site, message)


def is_near_downtime(site: Site, message: Event) -> bool:
    """Return whether a DDS message is from around the end or the start of a bridge.

    A writer also drops a suspended bridge once its lease has expired, until they match again.
    """
    at = message["at"]
    if any(it["began"] - CLOCK_S < at < it["at"] + BRIDGE_SAVE_S for it in site.of["suspended"]):
        return True
    ends = [each.get("began") or each["at"] for each in site.ends[:-1]]
    for end in ends:
        is_stored = any(at < each["at"] < end for each in site.of["stored"])
        if end - BRIDGE_SAVE_S < at < end and not is_stored:
            return True
    bridge = sum(end < at for end in ends)
    return bool(at < site.first_received.get((bridge, message["topic"]), math.inf))


def duplicate(site: Site) -> Iterator[str]:
    """A message has one row. MQTT may repeat what a kill left unconfirmed, or one at a change."""
    final: dict[tuple[str, str | None], LakeRow] = {}
    for first, *others in site.copies.values():
        if not others:
            final[first.stream, first.name] = first
    killed = {index for index, end in enumerate(site.ends) if end["kind"] == "killed"}

    def is_explained(first: LakeRow, second: LakeRow) -> bool:
        last_single = final.get((first.stream, first.name), first)
        is_tail = first.offset >= last_single.offset
        if site.bridges.get(first.stream) in killed and first.stream != second.stream and is_tail:
            return True
        return any(
            kill["wall_ns"] < second.timestamp_ms * 1e6
            and site.published[first.id]["at"] < kill["at"]
            and kill["wall_ns"] - MOSQUITTO_SAVE_S * 1e9 < first.timestamp_ms * 1e6
            for kill in site.kills("mosquitto")
        )

    repeated = [
        first.id
        for copies in site.copies.values()
        for first, second in pairwise(copies)
        if site.is_dds or not is_explained(first, second)
    ]
    if len(repeated) > (not site.is_dds and "change-patterns" in site.faults):
        yield f"repeated are {_some(repeated)}"


def returned(site: Site) -> Iterator[str]:
    """Nothing that a device has published comes back to it."""
    if site.of["returned"]:
        yield f"the device has received {_some(each['id'] for each in site.of['returned'])}"


def integrity(site: Site) -> Iterator[str]:
    """A row has its message's content, topic and site."""
    wrong = [
        row.id
        for key, copies in site.copies.items()
        for row in copies
        if not (sent := site.published.get(key))
        or (row.crc, row.robot) != (sent["crc"], site.prefix)
        or row.name != f"{site.prefix}/{sent['topic']}"
    ]
    if wrong:
        yield f"wrong rows are {_some(wrong)}"


def order(site: Site) -> Iterator[str]:
    """Each topic's messages keep their order, unless Mosquitto was killed, or within a window."""
    last: dict[str, int] = {}
    for key in () if site.kills("mosquitto") else site.copies:
        _, topic, number = key.split()
        if site.published.get(key, {}).get("fate") == "window":
            topic = site.copies[key][0].stream + topic
        if int(number) < last.get(topic, 0):
            yield f"{key} follows number {last[topic]}"
            return
        last[topic] = int(number)


def exit_status(site: Site) -> Iterator[str]:
    """A bridge ends only when it is asked to, and with status 1 exactly if it reports a loss."""
    for each in site.of["exited"]:
        totals = totals_of(each)
        expected = int(bool(re.search(r"[1-9]\d* (dropped|gaps|lost)", totals)))
        if not (each["asked"] and totals) or "Traceback" in each["log"]:
            yield f"the bridge ended with status {each['status']}: {each['log'][-300:]}"
        elif each["status"] != expected:
            yield f"the bridge ended with status {each['status']} after {totals}"


def readiness(site: Site) -> Iterator[str]:
    """/readyz fails before a long cut of the uplink ends."""
    for cut in site.of["cut"]:
        during = [e for e in site.of["status"] if cut["began"] < e["began"] and e["at"] < cut["at"]]
        if all(each["status"] == 200 for each in during):
            yield f"/readyz was ok throughout a cut of {cut['at'] - cut['began']:.0f} s"


def timestamp(site: Site) -> Iterator[str]:
    """A row has the true time, unless its clock was wrong while it could be uploaded."""
    wrong = []
    for key, logged in site.logged.items():
        sent = site.published.get(key)
        if not sent or key not in site.copies or not _knows_true_time(site, sent, logged):
            continue
        longest_s = logged["at"] - sent["at"]
        if site.is_dds and _outage_of(site, sent):  # the time of its upload is not good enough
            longest_s = min(longest_s, BRIDGE_SAVE_S)
        row = site.copies[key][0]
        for column, ns in ("_timestamp_ms", row.timestamp_ms * 10**6), ("_stamp_ns", row.stamp_ns):
            error_s = (ns - sent["wall_ns"]) / 1e9
            if not -CLOCK_S <= error_s <= longest_s + CLOCK_S:
                wrong.append(f"{column} of {key} by {error_s:+.0f} s")
    if wrong:
        yield f"wrong times are {_some(wrong)}"


def _outage_of(site: Site, sent: Event) -> Event | None:
    return next((e for e in site.of["offline"] if e["began"] < sent["at"] < e["at"]), None)


def _knows_true_time(site: Site, sent: Event, logged: Event) -> bool:
    since = (_outage_of(site, sent) or sent)["at"] - CLOCK_S
    before = [each for each in site.of["clock"] if each["at"] <= since]
    during = [each for each in site.of["clock"] if since < each["at"] < logged["at"]]
    return not any(each["error_s"] for each in before[-1:] + during)


def expired(site: Site) -> Iterator[str]:
    """Retention deletes no record of a round, although the ingest may have been quicker."""
    for each in site.of["retention"]:
        starts = each["starts"]
        if gone := [
            key for key, e in site.logged.items() if e["offset"] < starts[e["kafka_topic"]]
        ]:
            yield f"retention has deleted {_some(gone)}"


def starvation(site: Site) -> Iterator[str]:
    """On a slow uplink a large message arrives, and the small ones beside it are not late."""
    for slow in site.of["slow"]:
        late = []
        for key, sent in site.published.items():
            if not slow["began"] < sent["at"] < slow["at"]:
                continue
            arrived = site.logged[key]["at"] if key in site.logged else math.inf
            waited_s = min(arrived, slow["at"]) - sent["at"]
            if sent["bytes"] < _LARGE_BYTES:
                if waited_s > LATE_S:
                    late.append(f"{key} by {waited_s:.1f} s")
            elif arrived > slow["at"]:
                rate = f"{slow['kilobits']} kbit/s"
                yield f"{sent['bytes']} bytes were not logged in {waited_s:.0f} s at {rate}"
        if late:
            yield f"late at {slow['kilobits']} kbit/s are {_some(late)}"


def transfer(site: Site) -> Iterator[str]:
    """A returning site sends and receives at most twice its own records, plus 1 MB."""
    for each in site.of["transfer"]:
        own = sum(e["bytes"] for e in site.logged.values() if each["began"] < e["at"] < each["at"])
        if each["bytes"] > 2 * own + TRANSFER_EXTRA_BYTES:
            yield f"it transferred {each['bytes']} bytes to upload {own}"


def viewer_cost(site: Site) -> Iterator[str]:
    """A slow viewer neither delays the recording nor costs it a message."""
    for slow in site.of["slow-viewer"]:
        late = [
            key
            for key, sent in site.published.items()
            if slow["began"] < sent["at"] < slow["at"]
            and (key not in site.logged or site.logged[key]["at"] > sent["at"] + LATE_S)
        ]
        if late:
            yield f"beside {slow['viewer']}, logged late or never are {_some(late)}"


def viewer_loss(site: Site) -> Iterator[str]:
    """A viewer catches up, or is notified of how many messages it has missed."""
    for slow in site.of["slow-viewer"]:
        name = slow["viewer"]
        received = _received_numbers(site, name)
        if any(numbers != sorted(set(numbers)) for numbers in received.values()):
            yield f"{name} got messages twice or out of order"
        if any(each["viewer"] == name for each in site.of["viewer-excluded"]):
            if not slow["is_frozen"] or slow["at"] - slow["began"] < EXCLUSION_S:
                yield f"{name} was excluded from its discovery domain"
            continue
        skipped = [
            key
            for topic, numbers in received.items()
            for earlier, later in pairwise(numbers)
            for number in range(earlier + 1, later)
            if (key := f"{topic} {number}") in site.logged
        ]
        counted = sum(each["count"] for each in site.of["viewer-lost"] if each["viewer"] == name)
        if skipped and slow["reads_log"]:
            yield f"{name} reads the log, but lacks {_some(skipped)}"
        elif counted != len(skipped):
            yield f"{name} was notified of {counted} losses, but lacks {_some(skipped)}"


def _received_numbers(site: Site, viewer: str) -> dict[str, list[int]]:
    """Return the numbers of a viewer's messages, by the rest of their ids."""
    numbers: dict[str, list[int]] = {}
    for each in site.of["viewed"]:
        if each["viewer"] == viewer:
            topic, _, number = each["id"].rpartition(" ")
            numbers.setdefault(topic, []).append(int(number))
    return numbers


RULES: dict[str, Callable[[Site], Iterator[str]]] = {
    "silent-loss": silent_loss,
    "false-report": false_report,
    "needless-loss": needless_loss,
    "duplicate": duplicate,
    "returned": returned,
    "integrity": integrity,
    "order": order,
    "exit-status": exit_status,
    "readiness": readiness,
    "timestamp": timestamp,
    "expired": expired,
    "starvation": starvation,
    "transfer": transfer,
    "viewer-cost": viewer_cost,
    "viewer-loss": viewer_loss,
}


def check(sites: Iterable[Site], rows: Iterable[LakeRow]) -> list[tuple[str, str]]:
    """Return each broken rule with its description."""
    sites = list(sites)
    found = [each for site in sites for each in broken_rules(RULES, site, site)]
    if unknown := [r.id for r in rows if r.id and not any(r.id in s.copies for s in sites)]:
        found.append(("integrity", f"rows that no device has published are {_some(unknown)}"))
    return found
