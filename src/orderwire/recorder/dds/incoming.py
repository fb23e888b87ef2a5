"""Carries the samples of DDS writers to Orderwire.

Each discovered writer of a selected topic becomes a `DdsSource`. Its samples pass from a DDS reader
through the `DelayMerge` to `Inbound`. Several readers can match one writer, so its sequence numbers
serve both to skip copies and to count the samples that never arrived.

Under backpressure the bridge stops reading only if every writer would wait (`can_pause`). Otherwise
it drops and counts what exceeds a topic's share of the backlog. A lack of CPU time is treated the
same way, because samples that stayed in the readers would make each round longer than the last.
"""

import math
import time
from collections.abc import Collection, Iterable
from operator import attrgetter, length_hint

from msgspec.structs import replace

from orderwire.recorder.adapter import Selection
from orderwire.recorder.dds.backlog import BacklogShares
from orderwire.recorder.dds.channels import Channels, history_depth
from orderwire.recorder.dds.cyclone import MATCH_S, DdsNode, policy_name
from orderwire.recorder.dds.definitions.last_values import PendingValues
from orderwire.recorder.dds.definitions.lookups import TypeLookups
from orderwire.recorder.dds.endpoints import DdsEndpoint, Profile
from orderwire.recorder.dds.graph import NodeGraph
from orderwire.recorder.dds.graph_edges import TopicRole
from orderwire.recorder.dds.known_topics import KnownTopics
from orderwire.recorder.dds.latched import LatchedWriters
from orderwire.recorder.dds.losses import DdsLosses
from orderwire.recorder.dds.merge import DelayMerge
from orderwire.recorder.dds.naming import Naming
from orderwire.recorder.dds.node_starts import DISCOVERY_S, NodeStarts
from orderwire.recorder.dds.origins import participant_origin
from orderwire.recorder.dds.progress import WriterProgress, Writers
from orderwire.recorder.dds.readers import Readers
from orderwire.recorder.dds.receiver import Taken, sequence_of
from orderwire.recorder.dds.ros_nodes import RosNodes
from orderwire.recorder.dds.source import DdsSource, Merged
from orderwire.recorder.dds.topic_limit import TopicLimit
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.records.bridged import DDS, VIA
from orderwire.records.node_graph import GRAPH_HEADER
from orderwire.records.records import TYPE_HASH_HEADER

_SAMPLE_HEADER = DDS.number_header
TIMESTAMP = DDS.time_header
"""Header with the source timestamp, in decimal nanoseconds since the Unix epoch."""
FORGET_S = 5.0
"""How long after a writer has left its samples are still recognised."""
EARLY_SAMPLES_MAX = 64
ROUND_S = 1.0
"""Once a round of taking and writing has lasted this long, its further samples join the backlog."""
SHORT_LIFESPAN_NS = 2_000_000_000
"""A shorter lifespan makes the bridge read often. Every ROS 2 node's `/rosout` has one of 10 s."""
_NUMBER = attrgetter("number")


class Incoming:
    """Reads each selected writer with that writer's own QoS."""

    def __init__(
        self,
        node: DdsNode,
        inbound: Inbound,
        topics: Selection,
        naming: Naming,
        report: Report,
        delay_s: float,
        origins: tuple[bytes, ...] = (),
        progress: WriterProgress | None = None,
        known: KnownTopics | None = None,
    ) -> None:
        """Subscribe ahead to the selected topics that `known` remembers.

        `origins` name the DDS domain in each sample's headers.
        """
        self.merge: DelayMerge[Merged] = DelayMerge(delay_s)
        progress = progress or WriterProgress(report)
        self.losses = DdsLosses(node.receiver, progress, report, is_recording=inbound.persistent)
        self._origins = origins
        self._shares = BacklogShares()
        self._node = node
        self._inbound = inbound
        self._topics = topics
        self._naming = naming
        self._report = report
        known = known or KnownTopics(report)
        self._readers = Readers(node, known, report)
        self._sources: dict[int, DdsSource] = {}
        """By the writer's handle. One that has left stays for `FORGET_S`, for its last samples."""
        self._channels = Channels(inbound)
        self._limit = TopicLimit(report)
        self._starts = NodeStarts()
        self.lookups = TypeLookups(node, naming, report)
        self._last_values = PendingValues()
        if known.directory is not None:
            naming.learned.open(known.directory)
        self._latched = LatchedWriters(node, report.recording)
        self.is_trimming = False
        """Whether `trim` has more readers to delete."""
        self.urgent_at = 0.0
        """When a pause could last have lost samples: a discovery, lifespan or crowded reader."""
        self.has_found = False
        """Whether a selected topic has had a DDS writer or reader."""
        self._graph = NodeGraph(self._role, self._has_rows, report)
        self._ros_nodes = RosNodes(node, report)
        node.on_endpoint = self._notice
        node.on_ros_process = self._starts.arrive
        node.on_departure = self._notice_departure
        self._readers.expect(progress.inherited_topics)
        for profile in known.profiles:
            if self._selected(profile.topic):
                self._readers.open_ahead(profile)

    def write_to(self, inbound: Inbound) -> None:
        """Continue with another participant, also for the samples that are being merged."""
        self._inbound = inbound
        self._channels = Channels(inbound)
        for source in self._sources.values():
            source.live_copy = None
            self._acquire_channel(source)

    def _selected(self, dds_topic: str) -> str | None:
        """Return the topic's name in Orderwire, if `--in` selects it."""
        name = self._naming.topic(dds_topic)
        return name if name and name in self._topics else None

    def _role(self, profile: Profile) -> TopicRole | None:
        name = self._naming.topic(profile.topic)
        return TopicRole(self._inbound.full_name(name), name in self._topics) if name else None

    def _has_rows(self, writer: Profile) -> bool:
        return self._channels.has_rows(self._naming.topic(writer.topic) or "")

    def _notice(self, handle: int, endpoint: DdsEndpoint | None, writes: bool) -> None:
        """Pass a discovery event to the type service, the graph and the record of node starts.

        This applies to any reader or writer, whether or not its topic is selected.
        """
        self.lookups.service.update(handle, endpoint, writes)
        if self._inbound.persistent:
            self._graph.update(handle, endpoint, writes)
        if writes and endpoint is not None:
            self._starts.notice(endpoint)
            if self._inbound.persistent:
                self._ros_nodes.notice(endpoint.profile)

    def _notice_departure(self, participant: str, seen_s: float) -> None:
        arrived_s = self._starts.leave(participant, seen_s)
        if arrived_s is not None and self._topics:
            self.losses.list_undiscovered(arrived_s)

    def expect(self, subscriber: DdsEndpoint) -> None:
        """Subscribe to a topic that an application reads, before its first writer appears."""
        profile = subscriber.profile
        if not subscriber.bridge and self._selected(profile.topic):
            self.has_found = True
            if not self._readers.has_topic(profile.topic):
                self._readers.open_ahead(replace(profile, xcdr2=False))

    def discover(self, until_s: float = math.inf) -> None:
        """Follow the writers that have appeared or left. See `DdsNode.discovered` for `until_s`."""
        self._readers.open_postponed()
        for handle, endpoint in self._node.discovered(writers=True, until_s=until_s):
            if endpoint is None:
                self._limit.leave(handle)
                if source := self._sources.get(handle):
                    source.left_at = time.monotonic()
            elif self._selected(endpoint.profile.topic) and self._limit.admit(endpoint):
                self._follow(endpoint)
        self.lookups.take_responses()
        for names in self._ros_nodes.take():
            self._graph.assign(names)
        self._graph.expire(time.monotonic())
        self._latched.update(self._sources.values())

    def _follow(self, endpoint: DdsEndpoint) -> None:
        source = self._sources.get(endpoint.handle)
        if source is not None:  # it is back after a network outage, or has changed its QoS
            source.left_at = None
            source.is_accounted = False
            if endpoint.has_lifespan and not source.endpoint.has_lifespan:
                source.endpoint = endpoint
                source.waits = False
                source.plain = False
                if writer := self._node.receiver.writer(source.writer):
                    writer.accounted = writer.arrived
        elif not self._is_own_bridge(endpoint):
            try:
                self._add(endpoint)
            except OSError as error:
                self._report.mismatch(str(error))

    def _is_own_bridge(self, endpoint: DdsEndpoint) -> bool:
        return bool(endpoint.bridge) and endpoint.bridge in self._inbound.participant.members

    def _add(self, endpoint: DdsEndpoint) -> None:
        profile = endpoint.profile
        name = self._naming.topic(profile.topic)
        assert name
        reader = self._readers.acquire(profile)
        self.has_found = True
        definition = self._naming.writer_type(profile.topic, profile.type_name, profile.type_hash)
        channel = self._channels.acquire(name, endpoint, definition.schema)
        via = b" ".join([*self._origins, participant_origin(endpoint.guid)])
        source = DdsSource(name, endpoint, reader, definition, channel, via)
        source.shortcut = self._inbound.shortcut(channel, {})
        source.instances = profile.keyed and profile.durable and not self._inbound.persistent
        source.was_found_late = not self._report.recording.is_starting
        if self._starts.includes(endpoint):
            source.is_of_starting_node = True
            source.start_ends_at = source.found_at + DISCOVERY_S
        self._sources[endpoint.handle] = source
        self.losses.add_writer(source)
        if not definition.is_known:
            self.lookups.add(source)
            if source.key and definition.header and channel.kept is None:
                self._last_values.open(source)

    def _change_channel(self, source: DdsSource, *, is_replaced: bool = False) -> None:
        """Give a writer's further samples the present schema of its `definition`."""
        before = source.channel
        self._acquire_channel(source)
        self._channels.release(before, is_replaced=is_replaced)

    def _acquire_channel(self, source: DdsSource) -> None:
        schema = source.definition.schema
        source.channel = self._channels.acquire(source.name, source.endpoint, schema)
        source.shortcut = self._inbound.shortcut(source.channel, {})

    @property
    def sources(self) -> Collection[DdsSource]:
        """The writers that are read, and those that have just left."""
        return self._sources.values()

    @property
    def can_pause(self) -> bool:
        """Whether every writer waits for the bridge, instead of overwriting or dropping samples.

        One full reader stops Cyclone's reception for all topics.
        """
        return all(each.waits or each.left_at is not None for each in self._sources.values())

    def take(self, reader_id: int, now_s: float) -> int:
        """As `take_ready`, for one reader."""
        return self.take_ready([reader_id], now_s)

    def take_ready(self, ready: Iterable[int], now_s: float) -> int:
        """Move these readers' samples to the merge, and return how many there were.

        The oldest reader comes first, because a new one may lack a writer's first samples.
        """
        readers = sorted(filter(None, map(self._readers.by_id.get, ready)), key=_NUMBER)
        taken = 0
        for reader in readers:
            samples = self._node.take_labelled(reader.id)
            if reader.profile.keyed and reader.profile.exclusive:
                samples = self._in_write_order(samples, reader.profile.topic)
            if len(samples) >= reader.crowded_samples:
                self.urgent_at = now_s
            self._accept(samples, reader.id, now_s)
            taken += len(samples)
        return taken

    def _accept(self, samples: list[Taken], reader_id: int, now_s: float) -> None:
        sources = self._sources
        add = self.merge.add
        for sample in samples:
            data, handle, timestamp, (_, key_hash, sequence, _, missing) = sample
            source = sources.get(handle)
            if (
                source is None
                or not source.plain
                or source.reader_id != reader_id
                or source.sequence == sequence
                or source.missing != missing
            ) and (source := self._admit(reader_id, sample)) is None:
                continue
            source.sequence = sequence
            key = source.key
            if source.instances:  # without a key hash, no sample may replace another
                key = b"%s/%s" % (key, key_hash.hex().encode() or b"%d" % sequence)
            if timestamp > source.timestamp:
                source.timestamp = timestamp
            add(source.timestamp, len(data), (source, data, key, timestamp, sequence), now_s)

    def _in_write_order(self, samples: list[Taken], topic: str) -> list[Taken]:
        """Sort samples by sequence number, because Cyclone returns them instance by instance."""
        if not all(key_hash for *_, (_, key_hash, *_) in samples):
            self._report.mismatch(
                f"a writer of {topic!r} sends no key hashes, so exclusive ownership is not "
                "applied to it; its samples are forwarded even if a stronger writer owns their key"
            )
        return sorted(samples, key=sequence_of)

    def _admit(self, reader_id: int, sample: Taken) -> DdsSource | None:
        """Return the sample's writer, unless the sample is a duplicate or a bridge's."""
        data, handle, _, (_, _, sequence, _, _) = sample
        while handle not in self._sources:
            self.discover(until_s=0)
            if not self._node.is_discovering:
                break
        source = self._sources.get(handle)
        if source is None or self._is_own_bridge(source.endpoint):
            return None
        is_new = sequence > source.sequence
        if source.reader_id == reader_id:
            source.started |= is_new
            source.early = []
            # While one reader is full, Cyclone repeats a sample to the writer's other readers.
            if not source.started or sequence == source.sequence:
                return None
        elif source.started or not is_new:
            return None
        elif source.key:  # another reader has matched first, and its own will get the history
            is_copy = source.early and sequence <= sequence_of(source.early[-1])
            if len(source.early) < EARLY_SAMPLES_MAX and not is_copy:
                source.early.append(sample)
            return None
        self.losses.count_skipped(source, sample)
        endpoint = source.endpoint
        definition = source.definition
        if not definition.is_settled and definition.check(data):
            self._change_channel(source)
        needs_checks = endpoint.bridge or endpoint.has_lifespan or not definition.is_settled
        source.plain = source.started and not needs_checks
        return source

    def release(self, now_s: float) -> None:
        """Write the samples that are due. `now_s` is infinite if the bridge is stopping."""
        if now_s >= self.lookups.due_s:
            self._attach_definitions(is_stopping=now_s == math.inf)
        self._write(self.merge.release(now_s), now_s + ROUND_S)
        self._report.events["in", "late"] += self.merge.late
        self.merge.late = 0

    def _attach_definitions(self, *, is_stopping: bool) -> None:
        """Pass the definitions that have arrived to the log, the triggers and their writers."""
        definitions, defined = self.lookups.poll(is_stopping=is_stopping)
        for identity, schema in definitions.items():
            self._naming.learned.add(identity, schema)
            self._inbound.evaluate_waiting(identity, schema)
        self._naming.learned.store(self._inbound)
        for source in defined:
            self._apply_definition(source)

    def _apply_definition(self, source: DdsSource) -> None:
        """Give a writer's further samples its new definition, and deliver its last values again."""
        definition = source.definition
        values = self._last_values.take(source)
        for value in values:
            if not definition.is_settled:
                definition.check(value.data)
        source.plain = False
        self._change_channel(source, is_replaced=bool(values))
        self._graph.invalidate()
        channel = source.channel
        if values and self._inbound.persistent:
            depth = history_depth(source.endpoint)
            channel = source.live_copy = self._inbound.live_channel(channel, depth)
        for _, data, key, earlier in values:
            headers = {name: each for name, each in earlier.items() if name != TYPE_HASH_HEADER}
            if definition.header:
                headers[TYPE_HASH_HEADER] = definition.header
            self._inbound.repeat(channel, data, key, headers)

    def _write(self, samples: list[Merged], until_s: float) -> None:
        write = self._inbound.write
        backlog = self._inbound.backlog
        self._shares.keep_last(len(backlog))
        is_logged = self._inbound.persistent
        write_directly = self._inbound.write_directly
        due = iter(samples)
        try:
            for sample in due:
                source, data, key, timestamp, sequence = sample
                source.released = sequence
                if not backlog or self._reserve(source.channel.name, len(data)):
                    defer = time.monotonic() > until_s
                    shortcut = None if key or defer else source.shortcut
                    headers = {TIMESTAMP: b"%d" % timestamp, VIA: source.via}
                    if type_header := source.definition.header:
                        headers[TYPE_HASH_HEADER] = type_header
                    if is_logged:
                        headers[_SAMPLE_HEADER] = source.number_format % sequence
                        graph = self._graph.header(source.endpoint.guid)
                        if source.graph_schedule.is_due(graph, timestamp, len(data)):
                            headers[GRAPH_HEADER] = graph
                            shortcut = None  # this header may be large
                    if shortcut is None or not write_directly(shortcut, data, headers):
                        write(source.channel, data, key, headers, defer=defer)
                        if key:
                            self._note_last_value(source, data, key, headers)
        except BaseException:
            text = "samples were still being merged"
            self._report.drop("in", "stopped", text, 1 + length_hint(due))
            raise

    def _note_last_value(
        self, source: DdsSource, data: bytes, key: bytes, headers: dict[str, bytes]
    ) -> None:
        self._close_live_copy(source)
        for each in self._last_values.add(source, data, key, headers):
            self._report.warn(
                f"the latched samples of {each.name!r} are too large to wait for their definition, "
                "so live readers have them only as bytes; give it with --types"
            )
            if not self._inbound.persistent:
                self.lookups.remove(each)  # another channel would lack its last values

    def _close_live_copy(self, source: DdsSource) -> None:
        if source.live_copy is not None:
            self._inbound.close(source.live_copy)
            source.live_copy = None

    def _reserve(self, topic: str, size: int) -> bool:
        """Return whether a sample may join the backlog, and otherwise count it as dropped."""
        if self._shares.fits(topic, size) or self.can_pause:
            self._shares.add(topic, size)
            return True
        text = f"dropping samples of {topic!r}: too many wait for the log, slow readers or the CPU"
        self._report.lose(topic, "overflow", text)
        return False

    def writers(self) -> Writers:
        """Return the present writers by GUID: the topic, and the last sample released or 0."""
        return {
            each.endpoint.guid: (each.endpoint.profile.topic, each.released)
            for each in self._sources.values()
            if each.left_at is None or each.released < each.sequence
        }

    def writers_with_losses(self) -> set[str]:
        """Return the GUIDs of the writers whose unreleased samples may count as dropped.

        Those are the samples after the last released one.
        """
        return {
            each.endpoint.guid
            for each in self._sources.values()
            if each.reader.not_taken or each.released < each.sequence
        }

    def check(self, now_s: float, linger_s: float) -> None:
        """Count losses, report writers that do not match, and forget those that have left.

        `linger_s` is infinite if the bridge is stopping.
        """
        self._latched.update(self._sources.values())
        for handle, source in list(self._sources.items()):
            if source.endpoint.has_lifespan and not self._is_own_bridge(source.endpoint):
                if source.endpoint.lifespan_ns < SHORT_LIFESPAN_NS:
                    self.urgent_at = now_s
                self._count_expired(source, now_s)
            if source.start_ends_at is not None and source.left_at is None:
                self.losses.check_start(source, math.inf if linger_s == math.inf else now_s)
            if source.left_at is not None:
                has_ended = now_s > source.left_at + MATCH_S or linger_s == math.inf
                if has_ended and not source.is_accounted:
                    self._account_for_end(source, source.left_at - source.found_at, now_s)
                is_expected = source in self.lookups.expected
                if now_s > source.left_at + FORGET_S + linger_s and not is_expected:
                    self._forget(handle, source)
            elif source.check_at < now_s:
                self._check_match(source)
        for reader in self._readers.by_id.values():
            if not reader.may_lose:
                continue
            name = self._inbound.full_name(self._naming.topic(reader.profile.topic) or "")
            reader.count_losses(self._report, name, self.losses.checked_s[0])
        self.losses.checked_s.append(now_s)
        for endpoint in self._limit.retry():
            self._follow(endpoint)
        self.trim()

    def _check_match(self, source: DdsSource) -> None:
        """Report a writer that two checks find unmatched. At the first, it may just have left."""
        if source.endpoint.handle in self._node.matched_writers(source.reader_id):
            source.check_at = math.inf
        elif source.was_unmatched and not self._node.is_discovering:
            source.check_at = math.inf
            policy = policy_name(source.reader.entity.get_requested_incompatible_qos_status())
            self._report.mismatch(
                f"incompatible QoS: cannot read a writer of "
                f"{source.reader.profile.topic!r} because of its {policy}"
            )
        else:
            source.was_unmatched = True
            source.check_at = time.monotonic() + MATCH_S

    def trim(self) -> None:
        """Delete some of the readers that are no longer needed."""
        topics = {each.reader.profile.topic for each in self._sources.values()}
        waiting = {each.reader.profile.topic for each in self._sources.values() if not each.started}
        self.is_trimming = not self._readers.trim(topics - waiting)

    def _count_expired(self, source: DdsSource, now_s: float) -> None:
        """Count the expired samples that no later sample has revealed."""
        writer = self._node.receiver.writer(source.writer)
        if writer is None:
            return
        if source.arrived > writer.accounted:
            self.take(source.reader_id, now_s)
        if source.arrived > writer.accounted and not source.early:
            source.reader.not_taken += source.arrived - writer.accounted
            writer.accounted = source.arrived
        source.arrived = writer.arrived

    def _account_for_end(self, source: DdsSource, life_s: float, now_s: float) -> None:
        """Forward or report the last samples of a writer that has left."""
        source.is_accounted = True
        profile = source.endpoint.profile
        if source.endpoint.bridge and not source.sequence:
            return
        self.take(source.reader_id, now_s)
        never_matched = bool(source.early)
        self._accept(source.early, source.reader_id, now_s)
        writer = self._node.receiver.writer(source.writer)
        if writer is None:
            self.losses.report_without_samples(source, life_s)
        elif (source.waits or never_matched) and not profile.exclusive:
            # Cyclone discards what a full reader has refused when its writer leaves.
            discarded = writer.with_data - source.sequence
            if discarded > 0:
                when = "before it had matched" if never_matched else "while it was blocked"
                why = f"their writer left {when}, so more may be missing than are counted"
                self.losses.count_lost(source, discarded, why)
                source.sequence = writer.with_data
                writer.accounted = writer.arrived

    def _forget(self, handle: int, source: DdsSource) -> None:
        del self._sources[handle]
        self.losses.forget(source)
        self.lookups.remove(source)
        self._last_values.take(source)
        self._close_live_copy(source)
        self._channels.release(source.channel)
        self._readers.release(source.reader)
