"""One participant with topics in one total order, as a process: ZOOKEEPER NAME LOG READS TRACE.

It finds the others through ZooKeeper, reads the topics that match the pattern READS, and writes to
all.  What it does it writes to LOG, line by line, until it is told `stop` or `quit` on its standard
input: at `stop` it writes no more, at `quit` it leaves.
"""

import asyncio
import sys
from pathlib import Path

from polling import DEADLINE_S
from words import stdin_commands

from orderwire import (
    LocalProtocolError,
    MemberChange,
    Participant,
    Reader,
    SelectiveTotal,
    Topic,
    Trace,
)
from orderwire_lab.chaos.journal import Journal

TOPICS = ("book/left/none", "book/left/right", "book/none/right")
ORDER = SelectiveTotal(group="books", least=3)


async def main(zookeeper: str, name: str, log: Path, reads: str, folder: str) -> None:
    """Write to topics and note everything."""
    words = stdin_commands()
    log_event = Journal(log.parent, log.stem).record

    async def read(reader: Reader) -> None:
        try:
            async for event in reader.events():
                if isinstance(event, MemberChange):
                    log_event("change", member=event.member, entered=event.entered)
                else:
                    message = f"{event.topic} {event.source} {event.data.decode()}"
                    log_event("delivered", message=message)
        except LocalProtocolError as error:
            log_event("reader lost", why=str(error))

    async def write(participant: Participant) -> None:
        writers = [participant.writer(Topic(topic, ORDER)) for topic in TOPICS]
        number = 0
        try:
            while True:
                for writer in writers:
                    written = writer.write(f"{number}".encode())
                    if written is not None:
                        message = f"{writer.topic.name} {name} {number}"
                        log_event("written", message=message, members=written.members)
                    await writer.drain()
                number += 1
                await asyncio.sleep(0.005)
        except LocalProtocolError as error:
            log_event("writer lost", why=str(error))

    trace = Trace(run="r", path=folder)
    async with Participant(name, domain="books", zookeeper=zookeeper, trace=trace) as participant:
        reading = asyncio.create_task(read(participant.reader(reads, order=ORDER)))
        writing = asyncio.create_task(write(participant))
        word = await words.get()
        writing.cancel()
        if word == "stop":
            await participant.flush(DEADLINE_S)
            log_event("settled")
            await words.get()
    await reading
    log_event("left")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], Path(sys.argv[3]), sys.argv[4], sys.argv[5]))
