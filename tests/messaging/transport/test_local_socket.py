"""The end of a Unix socket between two members."""

import socket
from types import SimpleNamespace

import pytest
from protocol_harness.endpoints import run, until

from orderwire.messaging.transport.local_socket import DATA, HEADER, LocalSocket
from orderwire.net.turn import SKIP_NS, LoopTurn


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
@pytest.mark.parametrize("is_busy", [False, True])
def test_a_reset_ends_the_connection_after_its_input(loop, is_busy):
    """uvloop stops watching a socket after it has reported an error once."""

    async def main() -> None:
        events, turn = [], LoopTurn()

        def take_frame(kind, content) -> None:
            events.append(bytes(content))
            turn.shorten(SKIP_NS if is_busy else 0)  # a slow read pauses the socket

        owner = SimpleNamespace(
            take_frame=take_frame, closed=events.append, end_read=list, unblocked=list
        )
        near, far = socket.socketpair()
        local = LocalSocket(near, owner, turn)
        with far:  # closing with unread input is a reset
            local.send(DATA, b"unread")
            while is_busy and len(local.unsent) < 1_000:
                local.send(DATA, bytes(4_000))
            far.sendall(HEADER.pack(5, DATA) + b"last")
        await until(lambda: events, "the input is read")
        local.send(DATA, b"acknowledgement")
        await until(lambda: events == [b"last", None], "the owner is notified")

    run(main(), loop)
