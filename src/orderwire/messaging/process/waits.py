"""Ends the waits of a writer or participant when it closes."""

import asyncio
from typing import Any

from orderwire.base import ClosedError


class Waits:
    """A context manager whose blocks, in any number of tasks, raise an error on `end`."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[Any], int] = {}
        """Each task's cancellation count when it began to wait."""
        self._errors: dict[asyncio.Task[Any], Exception] = {}

    def __enter__(self) -> None:
        if (task := asyncio.current_task()) is not None:
            self._tasks[task] = task.cancelling()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # With GeneratorExit, the task is being destroyed and is not the current one.
        if kind is not GeneratorExit and (task := asyncio.current_task()) is not None:
            cancellations, error = self._tasks.pop(task), self._errors.pop(task, None)
            if error and task.uncancel() <= cancellations and kind is asyncio.CancelledError:
                raise error from None

    def end(self, reason: str, kind: type[Exception] = ClosedError) -> None:
        """Interrupt the blocks that are waiting now. A task that is also cancelled stays so."""
        for task in self._tasks:
            if task not in self._errors:
                self._errors[task] = kind(reason)
                task.cancel()
