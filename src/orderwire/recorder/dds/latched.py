"""Reports to the run's status which transient-local writers are present, and how much they hold.

The ring and `record` decide from it which earlier samples a window needs. A killed writer
without a successor counts as present until its lease expires, because it may have lived until then.
"""

import time
from collections.abc import Iterable

from orderwire.base import NS_PER_S
from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.histories import Histories
from orderwire.recorder.dds.source import DdsSource
from orderwire.recorder.recording import BridgeRecording
from orderwire.records.bridged import is_expiring
from orderwire.spool.status.writers import SeenWriter

UPDATE_S = 0.1
"""The least time between two updates, because each looks at all writers."""


class LatchedWriters:
    """Reports the durable ones among a bridge's writers."""

    def __init__(self, node: DdsNode, recording: BridgeRecording) -> None:
        self._recording = recording
        self._histories = Histories(node)
        self._due_at = 0.0

    def update(self, sources: Iterable[DdsSource]) -> None:
        """Report the writers that are present or have just left. All others have left."""
        if (run := self._recording.run) is None or time.monotonic() < self._due_at:
            return
        self._due_at = time.monotonic() + UPDATE_S
        latched = [each for each in sources if each.key and not is_expiring(each.name)]
        self._histories.update(latched)
        now_ns = run.now_ns()
        origin_ns = now_ns - time.monotonic_ns()

        def run_time_ns(time_s: float) -> int:
            return origin_ns + round(time_s * NS_PER_S)

        writers = {}
        for source in latched:
            left_s = self._histories.replaced_at(source) or source.left_at
            writers[source.endpoint.guid] = SeenWriter(
                depth=self._histories.depth(source),
                found_ns=run_time_ns(source.found_at),
                left_ns=None if left_s is None else run_time_ns(left_s),
                is_certain=source.left_at is not None,
            )
        run.writers.update(writers, now_ns)
