"""Tells the run's status which transient-local writers are present, and how much they hold.

The ring and `record` decide from it which earlier samples a window needs.
"""

import time
from collections.abc import Iterable

from orderwire.bridges.dds.cyclone import Node
from orderwire.bridges.dds.source import Source
from orderwire.bridges.recording import Recording
from orderwire.kernel import NS_PER_S
from orderwire.persistence.bridged import LATCHED_DEPTH_MAX, is_expiring
from orderwire.recorder.status.writers import Seen

_TRANSFORMS = "tf2_msgs::msg::dds_::TFMessage_"


class LatchedWriters:
    """Reports the durable ones among a bridge's writers."""

    def __init__(self, node: Node, recording: Recording) -> None:
        self._node = node
        self._recording = recording

    def update(self, sources: Iterable[Source]) -> None:
        """Report the writers that are present or have just left. All others have left."""
        if (run := self._recording.run) is None:
            return
        now_ns = run.now_ns()
        origin_ns = now_ns - time.monotonic_ns()

        def run_time_ns(time_s: float) -> int:
            return origin_ns + round(time_s * NS_PER_S)

        latched = [each for each in sources if each.key and not is_expiring(each.name)]
        writers = {}
        for source in latched:
            left_ns = None if source.left_at is None else run_time_ns(source.left_at)
            seen = Seen(_depth(source), run_time_ns(source.found_at), left_ns)
            writers[source.endpoint.guid] = seen
        run.writers.update(writers, now_ns)


def _depth(source: Source) -> int:
    """Return how many of a writer's last samples a window may need.

    Fast DDS advertises no depth, so any earlier message of transforms may have a further frame.
    """
    endpoint = source.endpoint
    if endpoint.depth < 1 or endpoint.profile.type_name == _TRANSFORMS:
        return LATCHED_DEPTH_MAX
    return min(endpoint.depth, LATCHED_DEPTH_MAX)
