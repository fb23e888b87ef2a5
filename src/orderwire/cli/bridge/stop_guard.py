"""A program that kills its parent, a bridge, if that outlives SIGTERM or Ctrl-C by too long.

Its arguments are the parent's process id and the limit in seconds. Standard input carries a byte
with the number of each signal that the parent receives, and ends when the parent exits.

It imports only the standard library, so that it stays small.
"""

import os
import select
import signal
import sys
import threading
import time

STOP_SIGNALS = signal.SIGINT, signal.SIGTERM
_MESSAGE_S = 1.0
"""The longest wait for standard error. A full pipe there may be what blocks the bridge."""
_INPUT = 0
_ERRORS = 2


def _wait_for_signal() -> signal.Signals | None:
    while received := os.read(_INPUT, 1):
        if received[0] in STOP_SIGNALS:
            return signal.Signals(received[0])
    return None


def _exits_within(limit_s: float) -> bool:
    deadline = time.monotonic() + limit_s
    while (left_s := deadline - time.monotonic()) > 0:
        readable, _, _ = select.select([_INPUT], [], [], left_s)
        if readable and not os.read(_INPUT, 1):
            return True
    return False


def _guard(parent: int, limit_s: float) -> None:
    received = _wait_for_signal()
    if received is None or _exits_within(limit_s) or os.getppid() != parent:
        return
    message = (
        f"error: killing the bridge, which has not stopped {limit_s:g} s after {received.name}; "
        "messages that were not yet in its spool or the log may be lost\n"
    )
    writer = threading.Thread(target=os.write, args=(_ERRORS, message.encode()), daemon=True)
    writer.start()
    writer.join(_MESSAGE_S)
    os.kill(parent, signal.SIGKILL)


if __name__ == "__main__":
    _guard(int(sys.argv[1]), float(sys.argv[2]))
