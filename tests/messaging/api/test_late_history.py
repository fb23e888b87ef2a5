"""A late reader gets a history, whatever other readers its participant has."""

import pytest
from discovered import in_a_loop
from every_order import group, learn, take
from polling import DEADLINE_S

from orderwire import Topic, TransientLocal

pytestmark = pytest.mark.network


@pytest.mark.parametrize("earlier", [None, TransientLocal()], ids=["volatile", "transient"])
@pytest.mark.parametrize("local", [False, True], ids=["remote", "local"])
@in_a_loop
async def test_a_reader_without_an_order_that_preceded_the_writer_takes_no_history_away(
    local: bool, earlier: TransientLocal | None
) -> None:
    async with group() as (order, ana, ben):
        panel = ana if local else ben
        following = panel.reader("plant/*", durability=earlier)
        await learn(ana, ben)
        topic = Topic("plant/mode", order, durability=TransientLocal())
        writer = ana.writer(topic)
        writer.write_many([b"starting", b"running"])
        assert [each.data for each in await take(following, 2)] == [b"starting", b"running"]
        await writer.wait_matched(1, DEADLINE_S)
        late = panel.reader(topic)
        await writer.wait_matched(2, DEADLINE_S)
        writer.write(b"live", key=b"other")
        assert (await late.read(DEADLINE_S)).data == b"running"
