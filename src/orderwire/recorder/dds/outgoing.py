"""Carries Orderwire's samples to DDS readers."""

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import msgspec

from orderwire.participant import Sample
from orderwire.recorder.adapter import Selection, is_last_value, is_transient_local
from orderwire.recorder.dds.cyclone import MATCH_S, DdsNode, policy_name
from orderwire.recorder.dds.endpoints import DdsEndpoint, Profile
from orderwire.recorder.dds.freshness import Freshness
from orderwire.recorder.dds.naming import Naming, schema_name
from orderwire.recorder.dds.origins import Origins, participant_origin
from orderwire.recorder.dds.sending import RETRY_S, DdsSender, LosslessSender, TimelySender
from orderwire.recorder.report import Report

LAST_VALUES_MAX = 64
"""Keys per topic whose last value is offered to late DDS readers."""
DESERTED_MAX = 1_024
"""Topics whose writers stay after their last reader has left."""
WAITING_THREADS_MAX = 1_024
"""Writers that can wait for acknowledgements at once. Threads start on demand."""
_ENCAPSULATIONS = b"\0\x01", b"\0\x03", b"\0\x07", b"\0\x09", b"\0\x0b"
"""Of little-endian XCDR1 and XCDR2."""


def _is_cdr(data: bytes) -> bool:
    return len(data) > 4 and data.startswith(_ENCAPSULATIONS)


class _Target:
    """The DDS writers of one topic and type: one per last value, since DDS keeps one per writer."""

    def __init__(self, name: str, profile: Profile) -> None:
        self.name = name
        self.profile = profile
        self.schema_name = schema_name(profile.type_name)
        self.writers: dict[bytes | None, DdsSender] = {}
        """By the key of a last value, or `None`. It is empty until the topic is opened."""
        self.readers = 0


class DdsOutgoing:
    """Publishes the samples of the `--out` topics to DDS.

    It opens a topic's writer as soon as a reader appears, so that the reader misses no first
    sample.
    """

    def __init__(
        self,
        node: DdsNode,
        topics: Selection,
        naming: Naming,
        report: Report,
        origins: Origins | None = None,
        *,
        max_age_s: float | None = None,
        now_ns: Callable[[], int] = time.time_ns,
        on_reader: Callable[[DdsEndpoint], None] | None = None,
    ) -> None:
        """`origins` learns the participants that are discovered, and `on_reader` gets the readers.

        Without `max_age_s`, each sample is sent however late. `now_ns` returns the group time.
        """
        self._max_age_s = max_age_s
        self._on_reader = on_reader
        self._freshness = Freshness(max_age_s, now_ns, report, self._offer) if max_age_s else None
        self._threads = ThreadPoolExecutor(WAITING_THREADS_MAX, "orderwire-dds-acks")
        self._readers: dict[int, _Target] = {}
        """The target of each discovered reader, by its handle."""
        self.has_found = False
        """Whether a selected topic has had a DDS reader."""
        self._origins = origins
        self._node = node
        self._topics = topics
        self._naming = naming
        self._report = report
        self._targets: dict[str, dict[str, _Target]] = {}
        """By Orderwire topic and DDS type."""
        self._deserted: dict[_Target, None] = {}
        """Those whose readers have all left or are out of reach, longest first."""
        self._last: dict[str, dict[bytes | None, Sample]] = {}
        """By topic and key, the last values with which a new durable writer begins."""
        self._unchecked: dict[int, tuple[_Target, float, bool]] = {}
        """By a new reader's handle: its target, when to check it, and whether it was unmatched."""
        self.bridges: set[str] = set()
        """The bridges that read this DDS domain. What they write is here already."""

    def discover(self, until_s: float = math.inf) -> None:
        """Serve the readers that have appeared. See `DdsNode.discovered` for `until_s`."""
        for guid, bridge, origins in self._node.participants():
            if bridge:
                self.bridges.add(bridge)
            if self._origins is not None:
                self._origins.learn([participant_origin(guid), *origins])
        for handle, endpoint in self._node.discovered(writers=False, until_s=until_s):
            if endpoint is None:
                self._unchecked.pop(handle, None)
                if target := self._readers.pop(handle, None):
                    target.readers -= 1
                    if not target.readers:
                        self._desert(target)
                continue
            if self._on_reader is not None:
                self._on_reader(endpoint)
            if endpoint.bridge:
                self.bridges.add(endpoint.bridge)
            if (name := self._naming.topic(endpoint.profile.topic)) and name in self._topics:
                self._serve(name, endpoint)

    def _desert(self, target: _Target) -> None:
        """Delete the writers that have lacked a reader for longest, if there are too many."""
        self._deserted[target] = None
        if len(self._deserted) <= DESERTED_MAX:
            return
        oldest = next(iter(self._deserted))
        del self._deserted[oldest], self._targets[oldest.name][oldest.profile.type_name]
        if not self._targets[oldest.name]:
            del self._targets[oldest.name]
        for sender in oldest.writers.values():
            sender.stop()
            self._node.delete(sender.entity)
            self._report.events["out", "unread"] += len(sender.waiting)

    def _serve(self, name: str, reader: DdsEndpoint) -> None:
        wanted = reader.profile
        target = self._targets.get(name, {}).get(wanted.type_name)
        old = wanted if target is None else target.profile
        partitions = {*(old.partitions or [""]), *(wanted.partitions or [""])}
        if any("*" in each or "?" in each for each in partitions):
            partitions.add("")  # two wildcards do not match
        profile = msgspec.structs.replace(
            old,
            reliable=True,
            durable=old.durable or wanted.durable,
            partitions=() if partitions == {""} else tuple(sorted(partitions)),
            keyed=old.keyed or wanted.keyed,
            xcdr2=old.xcdr2 or wanted.xcdr2,
        )
        if target is None or profile != old:
            target = self._open(name, profile)
        if reader.handle not in self._readers:
            self._readers[reader.handle] = target
            target.readers += 1
            self._deserted.pop(target, None)
            self.has_found = True
        if target.writers:
            self._unchecked[reader.handle] = target, time.monotonic() + MATCH_S, False

    def _open(self, name: str, profile: Profile) -> _Target:
        """Create a topic's writers, or replace them."""
        targets = self._targets.setdefault(name, {})
        target = targets.setdefault(profile.type_name, _Target(name, profile))
        target.profile = profile
        waiting: dict[bytes | None, list[bytes]] = {}
        while target.writers:
            key, old = target.writers.popitem()
            old.stop()
            self._node.delete(old.entity)
            if old.waiting:
                waiting[key] = list(old.waiting)
        try:
            self._sender(target, None)
        except OSError as error:
            self._report.mismatch(str(error))
            self._report.drop("out", "invalid", str(error), sum(map(len, waiting.values())))
            return target
        for key, samples in waiting.items():
            for data in samples:
                self._sender(target, key).write(data)
        for sample in self._last.get(name, {}).values() if profile.durable else ():
            if sample.key not in waiting and self._fits(sample, target):
                self._write(sample, target, kept=True)
        return target

    def _sender(self, target: _Target, key: bytes | None) -> DdsSender:
        if key not in target.writers:
            common = self._node, target.profile, self._report, self._threads
            if self._max_age_s:
                target.writers[key] = TimelySender(*common, self._max_age_s)
            else:
                target.writers[key] = LosslessSender(*common)
        return target.writers[key]

    async def send(self, sample: Sample) -> None:
        """Write a sample. Only without a maximum age, this waits for a slow reader."""
        if sample.source in self.bridges:
            self._report.events["out", "looped"] += 1
        elif self._freshness is None:
            while any(each.is_full for each in self._senders(sample.topic)):
                await asyncio.sleep(RETRY_S)
            self._publish(sample)
        elif self._freshness.admit(sample):
            self._publish(sample)

    def _offer(self, sample: Sample) -> bool:
        """Send an old last value if its writer or a reader treats the topic as state."""
        if is_transient_local(sample) or self._is_durable(sample.topic):
            self._publish(sample)
            return True
        self._remember(sample)
        return False

    def _is_durable(self, name: str) -> bool:
        return any(each.profile.durable for each in self._targets.get(name, {}).values())

    def _publish(self, sample: Sample) -> None:
        name = sample.topic
        kept = is_last_value(sample)
        if name not in self._targets and (names := self._naming.dds_names(name, sample.schema)):
            topic, type_name = names
            profile = Profile(
                topic=topic,
                type_name=type_name,
                durable=is_transient_local(sample) if self._max_age_s else kept,
                type_hash=self._naming.type_hash(type_name),
            )
            self._open(name, profile)
        is_sent = is_read = False
        for target in self._targets.get(name, {}).values():
            if self._fits(sample, target) and self._write(sample, target, kept=kept):
                is_sent = True
                is_read |= target not in self._deserted
        if kept:
            self._remember(sample)
        if is_sent or name not in self._targets:
            self._report.events["out", "forwarded" if is_read else "unread"] += 1
        else:
            text = f"dropping samples of {name!r} that are not little-endian CDR of its DDS type"
            self._report.drop("out", "invalid", text)

    def _remember(self, sample: Sample) -> None:
        """Keep a last value for transient-local readers that appear later."""
        if not _is_cdr(sample.data):
            return
        last = self._last.setdefault(sample.topic, {})
        if sample.key in last or len(last) < LAST_VALUES_MAX:
            last[sample.key] = sample
        elif self._is_durable(sample.topic):
            self._report.warn(
                f"{sample.topic!r} has more than {LAST_VALUES_MAX} keys; late DDS readers miss the "
                "last values of the others"
            )

    def _fits(self, sample: Sample, target: _Target) -> bool:
        schema = sample.schema
        profile = target.profile
        if schema is not None and (schema.encoding, schema.name) != ("cdr", target.schema_name):
            self._report.mismatch(
                f"incompatible type: {sample.topic!r} carries {schema.name} ({schema.encoding}), "
                f"but a DDS reader requests {profile.type_name}"
            )
            return False
        return bool(target.writers) and _is_cdr(sample.data)

    def _write(self, sample: Sample, target: _Target, *, kept: bool) -> bool:
        writers = target.writers
        profile = target.profile
        key = None
        if profile.durable and not kept:
            self._report.mismatch(
                f"incompatible QoS: a reader of {profile.topic!r} requests transient-local, but "
                "the Orderwire writer is volatile; it gets only what the bridge has received"
            )
        elif profile.durable and (sample.key in writers or len(writers) <= LAST_VALUES_MAX):
            key = sample.key
        padded = sample.data + bytes(-len(sample.data) % 4)
        return self._sender(target, key).write(padded)

    def check(self, now_s: float) -> None:
        """Report a reader that two checks find unmatched. At the first, it may just have left."""
        for handle in [each for each, (_, at, _) in self._unchecked.items() if at < now_s]:
            target, _, was_unmatched = self._unchecked.pop(handle)
            writer = target.writers[None].entity if target.writers else None
            if writer is None or handle in self._node.matched_readers(writer.id):
                continue
            if was_unmatched:
                policy = policy_name(writer.entity.get_offered_incompatible_qos_status())
                self._report.mismatch(
                    f"incompatible QoS: a reader of {target.profile.topic!r} requests a {policy} "
                    "that the bridge does not offer, and receives nothing"
                )
            else:
                self._unchecked[handle] = target, time.monotonic() + MATCH_S, True

    def _senders(self, *names: str) -> Iterator[DdsSender]:
        for name in names:
            for target in self._targets.get(name, {}).values():
                yield from target.writers.values()

    @property
    def unacknowledged(self) -> int:
        """An estimate of the samples that some reliable reader lacks."""
        held = self._freshness.held if self._freshness else 0
        return held + sum(each.unacknowledged for each in self._senders(*self._targets))

    async def try_flush(self) -> bool:
        """Return whether the samples so far get acknowledged, without waiting for dead readers."""
        if self._freshness is not None:
            self._freshness.release_all()
        flushes = [each.try_flush() for each in self._senders(*self._targets)]
        return all(await asyncio.gather(*flushes))

    def count_unacknowledged(self, timeout_s: float) -> int:
        """Block until DDS readers have acknowledged everything, and count the writers that fail."""
        end_s = time.monotonic() + timeout_s
        return sum(
            not self._node.is_acknowledged(each.entity, max(0, end_s - time.monotonic()))
            for each in self._senders(*self._targets)
        )

    def stop(self) -> None:
        """End the background work, before the node is closed."""
        if self._freshness is not None:
            self._freshness.release_all()
        for each in self._senders(*self._targets):
            each.stop()
        self._threads.shutdown(wait=False)  # closing the node ends their waits
