"""Serve one replica of the order book over HTTP."""

import argparse
import asyncio
import contextlib
import secrets
from typing import Annotated, Literal

import msgspec
import uvicorn
import uvloop
from book import COMMANDS, Book, Place, arguments, participant
from fastapi import FastAPI, HTTPException, Query, Response

from orderwire import OrderwireError, Replica

TIMEOUT_S = 10

app = FastAPI()
Positive = Annotated[int, Query(gt=0, lt=10**9)]


@app.post("/orders")
async def place(side: Literal["buy", "sell"], price: Positive, quantity: Positive):
    order = Place(secrets.token_hex(8), side, price, quantity)
    try:
        return {"id": order.id, "traded": await app.state.replica.submit(order, TIMEOUT_S)}
    except (TimeoutError, OrderwireError) as error:
        raise HTTPException(503, f"order {order.id} may not be placed: {error}") from None


@app.get("/book")
async def book():
    return msgspec.to_builtins(app.state.replica.state)


@app.get("/snapshot")
async def snapshot():
    return Response(app.state.replica.snapshot())


async def main(options: argparse.Namespace) -> None:
    server = uvicorn.Server(uvicorn.Config(app, port=options.port, log_level="warning"))
    file = options.snapshot or f"{options.name}.snapshot"
    async with (
        participant(options) as member,
        Replica(member, COMMANDS, Book(), snapshot=file) as app.state.replica,
    ):
        # The server ends with the replica, whose book would otherwise be out of date.
        await asyncio.gather(server.serve(), app.state.replica.wait_stopped())


if __name__ == "__main__":
    parser = arguments(__doc__)
    parser.add_argument("--port", type=int, required=True, help="HTTP port on 127.0.0.1")
    parser.add_argument("--snapshot", metavar="FILE", help="NAME.snapshot by default")
    with contextlib.suppress(KeyboardInterrupt):
        uvloop.run(main(parser.parse_args()))
