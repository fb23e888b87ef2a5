"""Run a replica of the store. With a key, submit one command and print the key's former value."""

import argparse
import asyncio
import contextlib

from store import COMMANDS, Command, Store

from orderwire import Participant, Replica


async def main(options: argparse.Namespace) -> None:
    name = options.name
    async with (
        Participant(name, state=f"{name}.votes") as participant,
        Replica(participant, COMMANDS, Store(), snapshot=f"{name}.snapshot") as replica,
    ):
        if options.key is None:
            await replica.wait_stopped()
        else:
            print(repr(await replica.submit(Command(options.key, options.value, options.expect))))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="the participant's name; a, b and c are the voters")
    parser.add_argument("key", nargs="?")
    parser.add_argument("value", nargs="?")
    parser.add_argument("--expect", help="set the value only if this is the current one")
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main(parser.parse_args()))
