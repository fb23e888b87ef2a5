"""Whether a record is to blame for an error that no decoder has anticipated."""

from pathlib import PurePath
from traceback import walk_tb

import numpy as np
import pyarrow as pa

from orderwire.pipeline.errors import PipelineError

_NOT_OF_RECORDS = (PipelineError, MemoryError, OSError, ImportError, pa.ArrowCancelled)
_NO_THREAD = ("can't start new thread", "Failed to launch worker thread")
"""Python and Arrow have no class for this error."""
_SHOWN_MAX = 200
_SPARE_BYTES = 256 << 20


def fails_the_task(error: BaseException) -> bool:
    """Return whether an error comes from the machine, a service or the user's options."""
    if isinstance(error, _NOT_OF_RECORDS) or isinstance(error.__cause__, _NOT_OF_RECORDS):
        return True
    is_unspecific = type(error) in (RuntimeError, pa.ArrowException)
    return is_unspecific and any(text in str(error) for text in _NO_THREAD)


def check_spare_memory() -> None:
    """Raise MemoryError if even an ordinary record could fail for lack of memory."""
    np.empty(_SPARE_BYTES, np.uint8)


def reason_for(error: Exception, topic: str) -> str:
    """Return the reason of a dead letter, with what a bug report needs."""
    *_, (frame, line) = walk_tb(error.__traceback__)
    origin = f"{PurePath(frame.f_code.co_filename).name}:{line}"
    message = str(error)[:_SHOWN_MAX].encode(errors="replace").decode()
    return f"unexpected {type(error).__name__} at {origin} for topic {topic!r}: {message}"
