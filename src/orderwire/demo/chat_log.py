"""Reads the persistent chat after its writers have stopped: as a late joiner and over Kafka."""

import asyncio
import io
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import Any
from zlib import crc32

import msgspec

from orderwire.audit.logs.report import LogReport
from orderwire.demo.member import turn_of
from orderwire.demo.settings import CHAT_TOPIC, LIFETIME_MS, ORDERED
from orderwire.participant import DeltaCausal, Participant, Sample
from orderwire.pipeline.log.client import ReadLimits
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.server.service import ChildError

READ_SECONDS_MAX = 60


class ChatContents(msgspec.Struct, frozen=True):
    """Identifies a set of messages, in any order."""

    messages: int
    checksum: int

    @classmethod
    def of(cls, messages: Iterable[bytes]) -> "ChatContents":
        """Count the messages and sum their CRC-32s."""
        checksums = list(map(crc32, messages))
        return cls(len(checksums), sum(checksums))


class ChatLog(msgspec.Struct, frozen=True):
    """What was written to the chat, and what its readers received."""

    written: ChatContents
    read_live: int
    """Messages that reached the room's next speaker within their lifetime."""
    readers: dict[str, ChatContents]
    early_replies: int
    """Replies that the late joiner read before the message that they answer."""


async def read_chat(brokers: str, written: Iterable[bytes], read_live: int) -> ChatLog:
    """Replay the chat in a new participant, then read it with a Kafka client."""
    samples: list[Sample] = []
    async with Participant("late", members={"late": "127.0.0.1:0"}, brokers=brokers) as late:
        order = DeltaCausal(lifetime_ms=LIFETIME_MS, domain=ORDERED)
        reader = late.reader("chat/*", order=order, start="earliest", callback=samples.append)
        await reader.wait_replayed(READ_SECONDS_MAX)
        await late.drain()
    seen, early = set(), 0
    for sample in samples:
        index, is_reply = turn_of(sample)
        early += is_reply and (sample.topic, index - 1) not in seen
        seen.add((sample.topic, index))
    client, read = ("kcat", _kcat) if shutil.which("kcat") else ("confluent-kafka", _consume)
    readers = {
        "late joiner": ChatContents.of(sample.data for sample in samples),
        client: await asyncio.to_thread(ChatContents.of, read(brokers)),
    }
    return ChatLog(ChatContents.of(written), read_live, readers, early)


def _kcat(brokers: str) -> Iterable[bytes]:
    # An empty configuration file replaces the user's, which is meant for other brokers.
    command = ["kcat", "-F", "/dev/null", "-b", brokers, "-t", CHAT_TOPIC, "-Ceq", "-f", "%S\n%s"]
    try:
        done = subprocess.run(command, capture_output=True, timeout=READ_SECONDS_MAX, check=True)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        raise ChildError(f"{error} {(error.stderr or b'').decode(errors='replace')}") from None
    output = io.BytesIO(done.stdout)
    while size := output.readline():
        yield output.read(int(size))


def _consume(brokers: str) -> Iterable[bytes]:
    with closing(KafkaClient([("bootstrap.servers", brokers)])) as client:
        for partition, bounds in client.bounds(client.partitions([CHAT_TOPIC])).items():
            for records in client.read(OffsetRange(*partition, *bounds), ReadLimits()):
                yield from (record.value() or b"" for record in records)


def chat_summary(chat: ChatLog, by_spark: ChatContents, audit: LogReport) -> dict[str, Any]:
    """Return the `log` object of the demo's JSON."""
    return {
        "topic": CHAT_TOPIC,
        "written": chat.written.messages,
        "read_live": chat.read_live,
        "readers": [
            {"name": name, "messages": read.messages, "matches": read == chat.written}
            for name, read in (chat.readers | {"Spark": by_spark}).items()
        ],
        "early_replies": chat.early_replies,
        "audit": msgspec.to_builtins(audit),
    }


def chat_failures(log: Mapping[str, Any]) -> list[str]:
    """Return the guarantees that a `chat_summary` shows to be violated."""
    failures = [
        f"the chat read by {reader['name']} differs from what was written"
        for reader in log["readers"]
        if not reader["matches"]
    ]
    if log["early_replies"]:
        failures.append("the late joiner read a reply before the message that it answers")
    return failures + [
        f"chat log: {check['id']} ({check['title']}) is {check['verdict']}"
        for check in log["audit"]["checks"]
        if check["verdict"] != "VALID"
    ]
