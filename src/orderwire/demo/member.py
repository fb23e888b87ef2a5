"""One member of the demo's conference: a process with one participant in both groups."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from orderwire.base import Instant, ProcessId, ms
from orderwire.demo.children import Parent
from orderwire.demo.conversation import Conversation, Turn
from orderwire.demo.script import Room, listeners, read_text, write_script
from orderwire.demo.settings import (
    CHAT_TOPIC,
    CONTROL,
    DOMAIN,
    FRAME_BYTES,
    FRAME_INTERVAL_MS,
    KAFKA_SECONDS_MAX,
    LIFETIME_MS,
    ORDERED,
    PATIENCE_MS,
    MemberSettings,
    trace_of,
)
from orderwire.demo.sightings import VIEW
from orderwire.messaging.qos import Order
from orderwire.participant import DeltaCausal, Participant, Sample, Topic, Unordered
from orderwire.records.durability import Durability, Persistent, Volatile

MATCH_SECONDS_MAX = 30
FLUSH_SECONDS_MAX = 5
LOOK_S = 0.01
"""How often a member polls its discovery view for changes."""


def turn_of(sample: Sample) -> tuple[int, bool]:
    """Return a chat message's index in its room, and whether its writer read the previous one."""
    return int(sample.headers["index"]), sample.headers["reply"] == b"1"


class ChatGroup:
    """One member's chat and voice writers and readers in one ordering group."""

    def __init__(
        self,
        name: str,
        order: Order,
        participant: Participant,
        members: list[str],
        rooms: list[Room],
        durability: Durability | None = None,
    ) -> None:
        """`durability` is that of the chat writers. Readers are live only, so deadlines apply."""
        self.name = name
        self._participant = participant
        self._rooms = rooms
        me = int(participant.id)
        self.conversation = Conversation(rooms, me, patience_ns=ms(PATIENCE_MS))
        self._room_of = {room.name: at for at, room in enumerate(rooms)}
        self._chat = {
            at: participant.writer(Topic(room.name, order, durability=durability or Volatile()))
            for at, room in enumerate(rooms)
            if me in room.members
        }
        self._voice = participant.writer(Topic(f"voice/{members[me]}", order))
        heard = listeners(rooms, me)
        self._listeners = len(heard)
        self.read = 0
        self.cues = 0
        """Chat messages that this member read as the room's next speaker."""
        self.early_replies = 0
        """Replies that this member read before the message that they answer."""
        self._is_reply: dict[Turn, bool] = {}
        """For each chat message read so far."""
        for at in self._chat:
            participant.reader(Topic(rooms[at].name, order), callback=self._on_chat)
        for other in heard:
            topic = Topic(f"voice/{members[other]}", order)
            participant.reader(topic, callback=self._on_voice)

    async def matched(self) -> None:
        """Wait until each writer has matched all its expected readers."""
        for at, writer in self._chat.items():
            await writer.wait_matched(len(self._rooms[at].members), MATCH_SECONDS_MAX)
        if self._listeners:
            await self._voice.wait_matched(self._listeners, MATCH_SECONDS_MAX)

    def say(self, turns: list[Turn]) -> None:
        """Write these utterances to their rooms."""
        for room, index in turns:
            headers = {
                "index": b"%d" % index,
                "reply": b"%d" % ((room, index - 1) in self._is_reply),
            }
            self._chat[room].write(self._rooms[room].utterances[index], headers=headers)

    def speak(self, frame: bytes) -> None:
        """Write one frame of voice."""
        self._voice.write(frame)

    def _on_voice(self, sample: Sample) -> None:
        self.read += 1

    def _on_chat(self, sample: Sample) -> None:
        self.read += 1
        index, is_reply = turn_of(sample)
        room = self._room_of[sample.topic]
        self.cues += self._rooms[room].speaker(index + 1) == self._participant.id
        self._is_reply[room, index] = is_reply
        self.early_replies += self._is_reply.get((room, index + 1), False)
        self.say(self.conversation.read(room, index, _now()))


async def _report_peers(participant: Participant, since: float, leader: Parent) -> None:
    """Report the discovered peers to the parent whenever they change, until cancelled."""
    told: dict[str, int] | None = None
    while True:
        there = {peer.name: peer.inc for peer in participant.peers()}
        if there != told:
            told = there
            leader.say(VIEW, member=participant.name, since=since, time=time.time(), there=there)
        await asyncio.sleep(LOOK_S)


@contextlib.asynccontextmanager
async def _reporting_peers(
    participant: Participant, since: float, leader: Parent
) -> AsyncIterator[None]:
    looking = asyncio.create_task(_report_peers(participant, since, leader))
    try:
        yield
    finally:
        looking.cancel()


def _early_replies(groups: list[ChatGroup]) -> dict[str, int]:
    return {group.name: group.early_replies for group in groups}


async def _send_traffic(name: str, groups: list[ChatGroup], leader: Parent) -> None:
    """Send chat and voice until cancelled. Report progress, and when all utterances are sent."""
    frame = bytes(FRAME_BYTES)
    interval_s = FRAME_INTERVAL_MS / 1_000
    clock = asyncio.get_running_loop()
    due = clock.time()
    finished = False
    frames = 0
    for group in groups:
        group.say(group.conversation.start(_now()))
    while True:
        for group in groups:
            group.speak(frame)
            group.say(group.conversation.overdue(_now()))
        frames += 1
        done = not finished and all(group.conversation.finished for group in groups)
        if done or frames % (1_000 // FRAME_INTERVAL_MS) == 0:
            leader.say(
                "finished" if done else "talking",
                member=name,
                early_replies=_early_replies(groups),
                said=sum(group.conversation.spoken for group in groups),
                read=sum(group.read for group in groups),
            )
        finished = finished or done
        # Skip missed frames: a burst after a stall would overload a busy machine further.
        due += interval_s * (1 + max(0.0, clock.time() - due) // interval_s)
        await asyncio.sleep(due - clock.time())


def _now() -> Instant:
    return Instant(time.monotonic_ns())


async def _run(leader: Parent) -> None:
    settings = msgspec.json.decode(await leader.settings(), type=MemberSettings)
    text = read_text(None if settings.text_path is None else Path(settings.text_path))
    rooms = write_script(text, len(settings.members))
    trace = trace_of(settings.run, settings.brokers)
    trace.load()  # Load before `since`, so that the discovery time excludes it.
    leader.say("loaded")
    since = time.time()
    member = Participant(
        settings.members[settings.me],
        domain=DOMAIN,
        bootstrap=settings.bootstrap,
        brokers=settings.brokers,
        wish=settings.me,
        trace=trace,
        impairment=settings.impairment,
    )
    async with member as participant, _reporting_peers(participant, since, leader):
        ordered = DeltaCausal(lifetime_ms=LIFETIME_MS, domain=ORDERED)
        control = Unordered(lifetime_ms=LIFETIME_MS, domain=CONTROL)
        logged = Persistent(kafka_topic=CHAT_TOPIC)
        groups = [
            ChatGroup(ORDERED, ordered, participant, settings.members, rooms, durability=logged),
            ChatGroup(CONTROL, control, participant, settings.members, rooms),
        ]
        for group in groups:
            await group.matched()
        leader.say("ready")
        talking: asyncio.Task[None] | None = None
        while (order := await leader.order()) is not None:
            match order["do"]:
                case "talk":
                    talking = asyncio.create_task(_send_traffic(participant.name, groups, leader))
                case "quiet":
                    if talking is not None:
                        talking.cancel()
                    await participant.flush(FLUSH_SECONDS_MAX + KAFKA_SECONDS_MAX)
                    leader.say("quiet")
                case "gone":
                    participant.trace_gone(ProcessId(order["id"]))
                case "leave":
                    break
        if talking is not None:
            talking.cancel()
    leader.say(
        "left",
        member=member.name,
        early_replies=_early_replies(groups),
        received={group.name: group.read for group in groups},
        read_live=groups[0].cues,
    )


if __name__ == "__main__":
    asyncio.run(_run(Parent()))
