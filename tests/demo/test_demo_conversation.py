"""Every utterance is said once, by its speaker, in turns, also when some are never read."""

from random import Random

import pytest

from orderwire.base import Instant
from orderwire.demo.conversation import Conversation
from orderwire.demo.script import write_script

TEXT = b"".join(b"line %d\n" % k for k in range(120))
TIMEOUT = 50


@pytest.mark.parametrize("loss_ratio", [0.0, 0.3, 1.0])
def test_every_utterance_is_sent_once(loss_ratio: float) -> None:
    chance = Random(7)
    rooms = write_script(TEXT, 4)
    members = [Conversation(rooms, me, patience_ns=TIMEOUT) for me in range(4)]
    said: list[tuple[int, int]] = []
    waiting: list[tuple[int, int, int]] = []
    now = Instant(0)

    def send(me: int, turns: list[tuple[int, int]]) -> None:
        for room, index in turns:
            assert rooms[room].speaker(index) == me
            said.append((room, index))
            waiting.extend(
                (other, room, index)
                for other in rooms[room].members
                if other != me and chance.random() >= loss_ratio
            )

    for me, member in enumerate(members):
        send(me, member.start(now))
    while not all(member.finished for member in members):
        now = Instant(now + 1)
        if waiting:
            me, room, index = waiting.pop(chance.randrange(len(waiting)))
            send(me, members[me].read(room, index, now))
        for me, member in enumerate(members):
            send(me, member.overdue(now))
        assert now < 100_000
    everything = [(at, k) for at, room in enumerate(rooms) for k in range(len(room.utterances))]
    assert sorted(said) == everything
    assert sum(member.spoken for member in members) == len(everything)


def test_an_answer_waits_for_its_question() -> None:
    rooms = write_script(TEXT, 3)
    ben = Conversation(rooms, 1, patience_ns=TIMEOUT)
    assert ben.start(Instant(0)) == [(1, 0)]
    assert ben.read(0, 0, Instant(1)) == [(0, 1)]
    assert ben.read(0, 0, Instant(2)) == []
    assert ben.overdue(Instant(TIMEOUT)) == []
