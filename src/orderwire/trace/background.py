"""A sink with a worker thread, so that compression and I/O do not block the protocol.

The thread reads batches from a bounded queue. The caller blocks while that is full.
"""

import queue
import threading

import pyarrow as pa

from orderwire.trace.errors import TraceError
from orderwire.trace.sinks import Sink

QUEUED_BATCHES_MAX = 16
"""Batches between the tracers and the thread."""


class BackgroundSink:
    """Forwards batches to another sink in a worker thread, so that I/O does not block the caller.

    Args:
        sink: The sink to forward to. It is closed with this one.
        queued_batches_max: Queue capacity. `write` blocks while the queue is full.
    """

    def __init__(self, sink: Sink, *, queued_batches_max: int = QUEUED_BATCHES_MAX) -> None:
        self._sink = sink
        self._queue: queue.Queue[pa.RecordBatch | None] = queue.Queue(queued_batches_max)
        self._failure: Exception | None = None
        self._open = True
        self._thread = threading.Thread(target=self._run, name="orderwire-trace", daemon=True)
        self._thread.start()

    def write(self, batch: pa.RecordBatch) -> None:
        """Queue a batch.

        Args:
            batch: A batch of trace events.

        Raises:
            TraceError: The sink is closed, or an earlier batch could not be written.
        """
        if not self._open:
            raise TraceError("the trace is already closed")
        self._refuse_failed()
        self._queue.put(batch)

    def close(self) -> None:
        """Write all queued batches and close the wrapped sink.

        Raises:
            TraceError: The wrapped sink failed, so the trace is incomplete.
        """
        if self._open:
            self._open = False
            self._queue.put(None)
            self._thread.join()
            self._refuse_failed()

    def _run(self) -> None:
        while (batch := self._queue.get()) is not None:
            if self._failure is None:
                try:
                    self._sink.write(batch)
                except Exception as error:
                    self._failure = error
        try:
            self._sink.close()
        except Exception as error:
            self._failure = self._failure or error

    def _refuse_failed(self) -> None:
        if self._failure is not None:
            raise TraceError(f"the trace is incomplete: {self._failure}") from self._failure
