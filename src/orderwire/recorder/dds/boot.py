"""Collects the evidence that nothing was published between a boot and the bridge's start.

At least one writer must have appeared. Each writer that is older than the bridge must deliver its
sample number 1. The run itself reports what it misses of the writers that it finds later.
"""

import math
import time

from orderwire.recorder.dds.source import DdsSource
from orderwire.recorder.recording import BridgeRecording


class BootEvidence:
    """Decides whether the bridge has missed nothing since the boot. It lasts for the process."""

    def __init__(self, recording: BridgeRecording) -> None:
        self._recording = recording
        self._joined_s = math.inf
        self._unconfirmed: set[str] = set()
        """The older writers from which no sample has come."""
        self._has_missed = False

    def joined(self) -> None:
        """Record that writers can discover the bridge from now on."""
        self._joined_s = min(self._joined_s, time.monotonic())

    def add_writer(self, source: DdsSource) -> None:
        """Record a new writer, which may have published before the bridge joined.

        If a durable writer has published, it sends a sample at once.
        """
        may_hide_samples = not (source.endpoint.profile.durable or source.was_found_late)
        if may_hide_samples and self._is_older(source):
            self._unconfirmed.add(source.endpoint.guid)
        self._report()

    def add_first_sample(self, source: DdsSource, unlisted: int, *, is_startup: bool) -> None:
        """Record a writer's first sample, and the number of earlier ones that the run omits.

        `is_startup`: no subscriber that was older than the writer could have received them.
        """
        self._unconfirmed.discard(source.endpoint.guid)
        if unlisted > 0 and (self._is_older(source) or not is_startup):
            self._has_missed = True
        self._report()

    def _is_older(self, source: DdsSource) -> bool:
        return source.created_s(0) < self._joined_s

    def _report(self) -> None:
        self._recording.set_missed_nothing_since_boot(not (self._has_missed or self._unconfirmed))
