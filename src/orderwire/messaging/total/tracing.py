"""Opens, periodically flushes and closes the trace of a total-order group's member."""

import asyncio
import logging
from typing import TYPE_CHECKING

import msgspec

from orderwire.base import NS_PER_S, LocalProtocolError, ProcessId
from orderwire.messaging.total.core.tachikawa_st import TachikawaST
from orderwire.messaging.total.sockets.trace import TotalTrace
from orderwire.messaging.tracing import Trace
from orderwire.net.clock import GroupClock
from orderwire.trace.errors import TraceError
from orderwire.trace.events import RunSettings

if TYPE_CHECKING:
    import pyarrow as pa

    from orderwire.trace.sinks import Sink

_LOG = logging.getLogger(__name__)

IDS_MAX = 256
"""Limit on member ids in the trace of a dynamic group. Members take the lowest free id."""


class _LastingSink:
    """Defers a sink's errors until `close`, so that the group continues without its trace.

    Nothing is written after a failed batch, so the trace is truncated but has no gap.
    """

    def __init__(self, sink: "Sink", run: str, *, own: bool) -> None:
        self._sink = sink
        self._run = run
        self._own = own
        self._failure: Exception | None = None

    def write(self, batch: "pa.RecordBatch") -> None:
        """Write a batch, unless an earlier one has failed."""
        if self._failure is None:
            try:
                self._sink.write(batch)
            except (TraceError, OSError) as error:
                self._failure = error
                _LOG.error("stopped tracing %s: %s", self._run, error)

    def close(self) -> None:
        """Finish writing. Raises TraceError if the trace is incomplete."""
        if self._own:
            self._sink.close()
        if self._failure is not None:
            raise TraceError(f"the trace is incomplete: {self._failure}") from self._failure


class GroupTracing:
    """Writes the trace of one member."""

    def __init__(
        self,
        trace: Trace,
        me: ProcessId,
        clock: GroupClock,
        *,
        members: int | None,
        one_clock: bool,
        hung_ns: int | None = None,
    ) -> None:
        """`members` is the size of a fixed group, whose view starts now, or None if dynamic.

        Raises OSError, TraceError, and LocalProtocolError for an id that is too high.
        """
        from orderwire.trace.writer import Tracer  # imports Arrow

        if members is None and me >= IDS_MAX:
            raise LocalProtocolError(
                f"cannot trace member {me}: the largest traceable id is {IDS_MAX - 1}"
            )
        settings = RunSettings(
            algorithm=TachikawaST.NAME,
            members=members or IDS_MAX,
            clock="shared" if one_clock else "local",
            open=True if members is None else msgspec.UNSET,  # some ids may be unused
        )
        self._flush_s = trace.flush_interval_ns / NS_PER_S
        self._clock = clock
        own = trace.sink is None
        self._sink = _LastingSink(trace.open(f"member-{me}"), trace.run, own=own)
        now = clock.now()
        self.trace = TotalTrace(Tracer(trace.run, me, self._sink, settings, now), now, hung_ns)
        if members is not None:
            self.trace.installed(0, (1 << members) - 1, now)
        # Without START, an audit would attribute this member's messages to the id's previous owner.
        self._flush()

    def finish(self, *, whole: bool) -> None:
        """Stop recording. `whole`: the member was idle, so its trace is complete."""
        self._timer.cancel()
        self.trace.close(self._clock.now(), whole=whole)

    async def close(self) -> None:
        """Finish writing. Raises TraceError if the trace is incomplete."""
        await asyncio.to_thread(self._sink.close)

    def _flush(self) -> None:
        self.trace.flush(self._clock.now())
        self._timer = asyncio.get_running_loop().call_later(self._flush_s, self._flush)
