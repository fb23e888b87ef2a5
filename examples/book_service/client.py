"""Write random commands to the order book, until a count is reached or Ctrl-C.

Prints `writing ID` before each command, and `stored ID` once the log has it. It needs no
results, so it is a plain writer and keeps no book.
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import secrets
from collections.abc import Iterator

import uvloop
from book import COMMANDS, Cancel, Place, arguments, participant

from orderwire import MembershipLostError

COMMANDS_PER_FLUSH = 5


def commands(prefix: str) -> Iterator[Place | Cancel]:
    """Place orders, and cancel each a little later."""
    for number in itertools.count():
        side, price = random.choice(["buy", "sell"]), random.randint(720, 730)
        yield Place(f"{prefix}-{number}", side, price, random.randint(1, 100))
        if number >= 3:
            yield Cancel(f"{prefix}-{number}-cancel", f"{prefix}-{number - 3}")


async def main(options: argparse.Namespace) -> None:
    planned = itertools.islice(commands(f"{options.name}-{secrets.token_hex(4)}"), options.count)
    async with participant(options) as client:
        writer = client.writer(COMMANDS)
        while batch := list(itertools.islice(planned, COMMANDS_PER_FLUSH)):
            try:
                for command in batch:
                    await asyncio.sleep(random.expovariate(options.rate))
                    await writer.drain()
                    print("writing", command.id, flush=True)
                    writer.write(command)
                await writer.flush()
            except MembershipLostError:  # either all replicas have a command, or none has
                writer = client.writer(COMMANDS)
                continue
            for command in batch:
                print("stored", command.id, flush=True)


if __name__ == "__main__":
    parser = arguments(__doc__)
    parser.add_argument("--rate", type=float, default=10, help="commands per second")
    parser.add_argument("--count", type=int, help="the number of commands")
    with contextlib.suppress(KeyboardInterrupt):
        uvloop.run(main(parser.parse_args()))
