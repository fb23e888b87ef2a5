"""Opens and flushes a participant's trace and its recording of protocol inputs."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orderwire.base import NS_PER_S
from orderwire.messaging.inputs import InputRecorder
from orderwire.messaging.tracing import Trace
from orderwire.spool.upload.brokers import Brokers

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink


class Recorders:
    """The outputs of `Participant(trace=…, record=…)`. Each is None if unused or not yet open."""

    def __init__(self, trace: Trace | None, record: Path | str | None) -> None:
        self.trace, self._record = trace, record
        self.sink: Sink | None = None
        self.inputs: InputRecorder | None = None

    def open(self, name: str, brokers: Brokers, stack: AsyncExitStack) -> None:
        """Open the outputs until `stack` closes."""
        if self._record is not None:
            self.inputs = InputRecorder(self._record, name)
            stack.callback(self.inputs.close)
        if (trace := self.trace) is not None:
            self.sink = trace.open(name, _client_config(trace, brokers))
            if trace.sink is None:
                stack.push_async_callback(asyncio.to_thread, self.sink.close)

    def flush_periodically(self, flush: Callable[[], None], stack: AsyncExitStack) -> None:
        """Call `flush` at the trace's interval until `stack` closes."""
        if self.trace is None:
            return
        loop, interval_s = asyncio.get_running_loop(), self.trace.flush_interval_ns / NS_PER_S
        timer: asyncio.TimerHandle

        def tick() -> None:
            nonlocal timer
            flush()
            timer = loop.call_later(interval_s, tick)

        timer = loop.call_later(interval_s, tick)
        stack.callback(lambda: timer.cancel())


def _client_config(trace: Trace, brokers: Brokers) -> dict[str, Any]:
    if trace.brokers is None:
        return {}
    brokers.require_encryption(trace.brokers, "the trace")
    return brokers.security_for(trace.brokers)
