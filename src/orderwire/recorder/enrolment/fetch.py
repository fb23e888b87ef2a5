"""Requests a window of a robot's kept topics, and follows its upload.

A request is a record in the robot's requests topic, which `spool.ring.requests` reads. There is
no response: the robot's status records list the window under the request's id.
"""

import secrets
import time
from collections.abc import Callable
from contextlib import closing
from typing import Literal, NamedTuple

import msgspec

from orderwire.base import NS_PER_MS
from orderwire.base.names import overlap
from orderwire.recorder.enrolment.access import (
    REQUEST_SECONDS,
    FleetError,
    OperatorServers,
    RobotAccess,
    append_record,
)
from orderwire.records.names import spellings
from orderwire.records.requests import UploadRequest, requests_topic
from orderwire.records.rights import read_remedy
from orderwire.records.status.clock import BrokerClock
from orderwire.records.status.follower import StatusFollower
from orderwire.records.status.gaps import Gap, window_losses
from orderwire.records.status.runs import Run, StatusSource
from orderwire.records.status.topics import source_of, status_topic

NAMES_SHOWN = 10
"""How many robots or topics an error lists."""
_POLL_S = 0.5


class FetchProgress(NamedTuple):
    """How far a robot has served a request."""

    state: Literal["offline", "requested", "uploading", "finished"]
    samples: int = 0
    waiting: int = 0
    waiting_bytes: int = 0
    has_match: bool = True


class RobotStatus:
    """The latest status of one source. Its methods raise KafkaException and FleetError."""

    def __init__(self, name: str, follower: StatusFollower) -> None:
        self.name = name
        self._follower = follower
        self._clock = BrokerClock(follower.fold)
        self.source = self._read()
        if not self._bridges():
            raise FleetError(f"{name!r} keeps no topics; give its bridge --keep PATTERN")

    def _read(self) -> StatusSource:
        follower = self._follower
        topic = status_topic(self.name)
        self._clock.before_read(time.time_ns() // NS_PER_MS)
        follower.read(REQUEST_SECONDS)
        self._clock.after_read(time.time_ns() // NS_PER_MS, is_complete=not follower.unreadable)
        if topic in follower.denied | follower.hidden({topic} - follower.existing, REQUEST_SECONDS):
            raise FleetError(f"not authorized to read topic {topic}; {read_remedy(topic)}")
        for source in follower.fold.sources(follower.fold.topics.keys() & {topic}):
            if source.name == self.name:
                return source
        if topic in follower.unreadable:
            raise FleetError(f"cannot read {topic}: {follower.unreadable[topic]}")
        names = sorted(filter(None, map(source_of, follower.existing)))[:NAMES_SHOWN]
        raise FleetError(
            f"no robot {self.name!r} has reported; give a bridge's --prefix, as on the console's "
            f"Fleet page{f', such as {names}' if names else ''}"
        )

    def _bridges(self, topics: tuple[str, ...] = ()) -> list[Run]:
        """Return the latest run of each bridge that has a ring.

        If `topics` are given, the ring must keep one of them.
        """
        return [
            run
            for run in self.source.current
            if run.ring is not None and (not topics or _matching(topics, _kept_by(run)))
        ]

    def now_ns(self) -> int:
        """Return the later of this host's time and the robot's last reported one."""
        return max(time.time_ns(), *(run.heartbeat.time_ns for run in self._bridges()))

    def clock_offset_ms(self) -> int:
        """Return the largest difference between a bridge's clock and the brokers'."""
        return max((run.heartbeat.clock_offset_ms or 0 for run in self._bridges()), key=abs)

    def kept_topics(self) -> set[str]:
        """Return the names and patterns that the robot's bridges keep."""
        return {topic for run in self._bridges() for topic in _kept_by(run)}

    def patterns_for(self, topic: str) -> list[str]:
        """Return a pattern's spellings, with or without the prefix, that select kept topics."""
        forms = sorted(spellings(topic))
        prefixed = [f"{self.name}/{each}" for each in forms]
        return _matching((*forms, *prefixed), self.kept_topics())

    def request(
        self, servers: OperatorServers, start_ns: int, end_ns: int, patterns: tuple[str, ...]
    ) -> UploadRequest:
        """Store a request in the log. Without patterns, it is for all kept topics."""
        request = UploadRequest(
            version=1, id=secrets.randbits(63), start_ns=start_ns, end_ns=end_ns, topics=patterns
        )
        with closing(RobotAccess(servers, self.name)) as access:
            access.prepare_requests()
        value = msgspec.json.encode(request)
        append_record(servers, requests_topic(self.name), str(request.id), value)
        return request

    def follow(
        self,
        request: UploadRequest,
        on_change: Callable[[FetchProgress], None],
        *,
        waits_offline: bool,
    ) -> FetchProgress:
        """Wait until the upload has finished, or unless `waits_offline`, the robot is offline."""
        previous = None
        while True:
            result = self._poll(request)
            if result.state == "finished" or (result.state == "offline" and not waits_offline):
                return result
            if result != previous:
                on_change(result)
                previous = result
            time.sleep(_POLL_S)

    def losses(self, request: UploadRequest) -> list[Gap]:
        """Return the gaps that the robot reports in a finished request's window."""
        return window_losses(self.source, request)

    def _poll(self, request: UploadRequest) -> FetchProgress:
        """Read the status again."""
        self.source = self._read()
        now_ms = time.time_ns() // NS_PER_MS + self._clock.offset_ms
        windows = []
        unfinished = []
        for run in self._bridges(request.topics) or self.source.current:
            own = [each for each in run.windows() if each.id == request.id]
            windows += own
            if not own or own[0].is_open or own[0].waiting or not run.is_whole:
                unfinished.append(run)
        result = FetchProgress(
            "uploading" if windows else "requested",
            samples=sum(each.samples for each in windows),
            waiting=sum(each.waiting for each in windows),
            waiting_bytes=sum(each.waiting_bytes for each in windows),
        )
        if not unfinished:
            return result._replace(state="finished", has_match=any(it.has_match for it in windows))
        is_online = any(run.is_online(now_ms) for run in unfinished)
        return result if is_online else result._replace(state="offline")


def _kept_by(run: Run) -> set[str]:
    return {*(run.ring.patterns if run.ring else ()), *(each.topic for each in run.kept())}


def _matching(patterns: tuple[str, ...], kept: set[str]) -> list[str]:
    return [each for each in patterns if any(overlap(each, other) for other in kept)]
