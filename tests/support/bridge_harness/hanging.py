"""`python hanging.py FAULT STOP_MAX_S ARGUMENT...` runs `orderwire ARGUMENT...` with a fault.

A line on standard input starts the fault, which then prints `faulty`.
"""

import asyncio
import ctypes
import os
import sys
import threading

from orderwire.cli.bridge import supervision
from orderwire.cli.main import main
from orderwire.recorder.bridge import Bridge


def announce():
    os.write(1, b"faulty\n")


def block(library=ctypes.CDLL):
    """Deadlock in C, where no signal interrupts."""
    lock = library(None).pthread_mutex_lock
    mutex = ctypes.create_string_buffer(64)
    lock(mutex)
    library(None).write(1, b"faulty\n", 7)
    lock(mutex)


def loop(bridge):
    block()


def gil(bridge):
    sys.setswitchinterval(1_000)  # the thread keeps the GIL from its announcement on
    threading.Thread(target=block, args=[ctypes.PyDLL]).start()


def closing(bridge):
    bridge._adapter.close = block
    announce()


def worker(bridge):
    asyncio.get_running_loop().run_in_executor(None, block)


def thread(bridge):
    threading.Thread(target=block).start()


def c_exit(bridge):
    """Hang after the interpreter has been finalised, as a library's destructor can."""
    libc = ctypes.CDLL(None)
    libc.__cxa_atexit(libc.pause, None, None)
    announce()


def full_stderr(bridge):
    announce()
    while True:
        os.write(2, bytes(1 << 20))


def slow_close(bridge):
    """Closing takes until the next line arrives."""

    def close():
        announce()
        sys.stdin.readline()

    bridge._adapter.close = close
    announce()


if __name__ == "__main__":
    fault = globals()[sys.argv[1]]
    supervision.STOP_MAX_S = float(sys.argv[2])
    run = Bridge.run

    async def run_with_fault(bridge):
        def begin():
            asyncio.get_running_loop().remove_reader(0)
            sys.stdin.readline()
            fault(bridge)

        asyncio.get_running_loop().add_reader(0, begin)
        await run(bridge)

    Bridge.run = run_with_fault
    main(sys.argv[3:])
