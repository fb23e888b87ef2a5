"""Serve one replica of the order book over HTTP."""

import asyncio
import secrets
import signal
import sys
import time
from collections import deque
from contextlib import asynccontextmanager
from typing import Annotated, Literal

import msgspec
import uvicorn
from book import COMMANDS, Book, Place, arguments, participant
from fastapi import FastAPI, HTTPException, Query, Response

from orderwire import MembershipLostError, OrderwireError, Participant, Sample

TIMEOUT_S = 10
PAUSE_MIN_S = 0.1


class Snapshot(msgspec.Struct):
    """A book, and the token of the last command in it."""

    book: Book
    start: str


class Replica:
    """Applies the commands of all writers, in the group's order."""

    def __init__(self, member: Participant, snapshot: Snapshot) -> None:
        self.book = snapshot.book
        self.pauses: deque[tuple[float, float]] = deque(maxlen=1_000)
        self._member = member
        self._start = snapshot.start
        self._last: Sample | None = None
        self._applied_at = time.time()
        self._waiting: dict[str, asyncio.Future[int]] = {}
        self._writer = member.writer(COMMANDS)
        member.reader(COMMANDS, start=snapshot.start, callback=self._apply, on_error=self._stop)

    def _apply(self, sample: Sample) -> None:
        traded = self.book.apply(sample.data)
        self._last = sample
        if (result := self._waiting.get(sample.data.id)) and not result.done():
            result.set_result(traded)
        before, self._applied_at = self._applied_at, time.time()
        if self._applied_at - before > PAUSE_MIN_S:
            self.pauses.append((before, self._applied_at))

    def _stop(self, error: Exception, sample: Sample) -> None:
        """The reader cannot continue, so this replica must not serve its book any longer."""
        print(f"stopping after {self.book.commands} commands: {error}", file=sys.stderr)
        signal.raise_signal(signal.SIGTERM)

    def snapshot(self) -> Snapshot:
        return Snapshot(self.book, self._last.token if self._last else self._start)

    async def place(self, order: Place) -> int:
        """Return the traded quantity, once the log has the order and this replica applied it."""
        result = self._waiting[order.id] = asyncio.get_running_loop().create_future()
        try:
            try:
                self._writer.write(order)
            except MembershipLostError:  # this order was not sent
                self._writer = self._member.writer(COMMANDS)
                self._writer.write(order)
            async with asyncio.timeout(TIMEOUT_S):
                await self._writer.flush()
                return await result
        finally:
            del self._waiting[order.id]


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with participant(app.state.options) as member:
        app.state.replica = Replica(member, app.state.snapshot)
        yield


app = FastAPI(lifespan=lifespan)
Positive = Annotated[int, Query(gt=0, lt=10**9)]


@app.post("/orders")
async def place(side: Literal["buy", "sell"], price: Positive, quantity: Positive):
    order = Place(secrets.token_hex(8), side, price, quantity)
    try:
        return {"id": order.id, "traded": await app.state.replica.place(order)}
    except (TimeoutError, OrderwireError) as error:
        raise HTTPException(503, f"order {order.id} may not be placed: {error!r}") from None


@app.get("/snapshot")
async def snapshot():
    content = msgspec.json.encode(app.state.replica.snapshot())
    return Response(content, media_type="application/json")


@app.get("/pauses")
async def pauses():
    """The start and end of the last intervals without a command."""
    return list(app.state.replica.pauses)


if __name__ == "__main__":
    parser = arguments(__doc__)
    parser.add_argument("--port", type=int, required=True, help="HTTP port on 127.0.0.1")
    parser.add_argument("--snapshot", metavar="FILE", help="start from a saved GET /snapshot")
    options = app.state.options = parser.parse_args()
    app.state.snapshot = Snapshot(Book(), "earliest")
    if options.snapshot:
        with open(options.snapshot, "rb") as file:
            app.state.snapshot = msgspec.json.decode(file.read(), type=Snapshot)
    uvicorn.run(app, port=options.port, loop="uvloop", log_level="warning")
