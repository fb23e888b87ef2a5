"""Members of two kinds in one domain: who is right, and when that is said."""

import asyncio

from virtual_loop import VirtualLoop

from orderwire.messaging.discovery.core.map_codec import encode_map
from orderwire.messaging.discovery.core.maps import Map, ParticipantData
from orderwire.messaging.discovery.core.messages import MapRecord
from orderwire.messaging.discovery.core.summaries import encode_summary, summary_of
from orderwire.messaging.discovery.kinds import SETTLE_S, Kinds

ANA = ParticipantData("guid", "ana")
WHOLE = MapRecord(1, encode_map(Map.of(ANA)))
SUMMARY = MapRecord(1, encode_summary(summary_of(1, (), participant=ANA)))
DOMAINS = MapRecord(1, encode_summary(summary_of(1, (), domain="east")))


def mode_errors(
    *met: tuple[int, MapRecord], mine: tuple[int, ...], gone: int = -1, interest_only: bool = True
) -> list[str]:
    """Return what is said of us when these, whose ids are their incarnations, have been met."""
    said: list[str] = []

    async def work() -> None:
        kinds = Kinds(
            "'me'", interest_only=interest_only, incarnations=lambda: mine, wrong=said.append
        )
        for inc, record in met:
            assert kinds.met(inc, inc, record)
        kinds.gone(gone, gone)
        await asyncio.sleep(SETTLE_S * 0.9)
        assert said == []
        await asyncio.sleep(SETTLE_S)
        kinds.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(work())
    return said


def test_a_member_fails_if_an_older_one_has_the_other_mode() -> None:
    (why,) = mode_errors((5, WHOLE), (6, WHOLE), mine=(7,))
    assert why == (
        "'me' has interest_only=True, but participant 5 has False: all members must use the same "
        "value, which the oldest member determines"
    )
    assert mode_errors((5, SUMMARY), mine=(7,), interest_only=False) != []


def test_a_member_stays_if_the_oldest_has_its_own_mode() -> None:
    assert mode_errors((5, WHOLE), mine=(7, 4)) == []
    assert mode_errors((5, WHOLE), mine=(4,)) == []
    assert mode_errors((5, WHOLE), mine=(7, 8), gone=5) == []


def test_records_without_a_conflicting_mode_are_ignored() -> None:
    kinds = Kinds("'me'", interest_only=False, incarnations=lambda: (7,), wrong=print)
    for record in (MapRecord(1, b"noise"), WHOLE, DOMAINS):
        assert not kinds.met(1, 1, record)
