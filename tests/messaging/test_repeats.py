"""A replica's table of repeats admits each command at most once, and stays bounded."""

from collections import Counter
from random import Random

import msgspec
import pytest

from orderwire.messaging.replica import repeats
from orderwire.messaging.replica.repeats import HEADER, CommandId, CommandVerdict, Repeats, id_of


@pytest.mark.parametrize("seed", range(10))
def test_no_retry_is_applied_twice_however_late(seed, monkeypatch):
    monkeypatch.setattr(repeats, "SESSIONS_MAX", 3)
    chance, table = Random(seed), Repeats()
    numbers, written, applied, verdicts = Counter(), [], Counter(), Counter()
    for _ in range(2_000):
        if is_retry := bool(written) and chance.random() < 0.5:
            command = chance.choice(written[-30:])
        else:
            numbers[session := f"{chance.randrange(8):016x}"] += 1
            written.append(command := CommandId(session, numbers[session], table.position))
        verdicts[verdict := table.admit(command)] += 1
        assert (verdict is CommandVerdict.NEW) == (not is_retry)
        applied[command] += verdict is CommandVerdict.NEW
        assert len(table.sessions) <= 3
        table = msgspec.json.decode(msgspec.json.encode(table), type=Repeats)
    assert set(applied.values()) == {1}
    assert set(verdicts) == set(CommandVerdict)


def test_an_id_survives_its_header():
    command = CommandId("0123456789abcdef", 7, 5)
    assert command.headers() == {"orderwire-command": "0123456789abcdef 7 5"}
    assert id_of({HEADER: command.headers()[HEADER].encode()}) == command


@pytest.mark.parametrize("value", [b"", b"\xff", b"a 1 1", b"0" * 16 + b" 1 " + b"9" * 5_000])
def test_a_malformed_id_is_none(value):
    assert id_of({HEADER: value}) is None
