"""The tables of `orderwire participant --watch`."""

import asyncio

import pytest
from discovered import domain, until

from orderwire import Fifo, Participant, Topic
from orderwire.cli.participant.watching import watch


@pytest.mark.network
@pytest.mark.parametrize("text", ["[red]x", "[/x]", ":smile:"])
def test_names_are_not_parsed_as_markup(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    async def draw_once() -> None:
        async with domain("d") as at, Participant(f"p{text}", domain="d", bootstrap=at) as me:
            me.writer(Topic(f"t{text}", Fifo()))
            await until(lambda: bool(me.endpoints))
            stop = asyncio.Event()
            asyncio.get_running_loop().call_soon(stop.set)
            await watch(me, stop, as_json=False)

    asyncio.run(draw_once())
    shown = capsys.readouterr().err
    assert f"p{text}" in shown
    assert f"t{text}" in shown
