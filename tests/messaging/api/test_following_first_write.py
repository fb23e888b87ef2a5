"""A reader without an order gets the samples that overtake their topic's declaration."""

import pytest
from discovered import in_a_loop
from every_order import group, learn, take, without_control_messages
from polling import DEADLINE_S

from orderwire import Topic

pytestmark = pytest.mark.network


@pytest.mark.parametrize("kind", ["unordered", "fifo", "causal", "published"])
@pytest.mark.parametrize("other", ["panel/status", "plant/alarm"])
@in_a_loop
async def test_first_samples_arrive_before_the_declaration(kind, other):
    async with group(kind) as (order, plc, panel):
        panel.reader(other, order=order)  # so that the panel receives in this ordering domain
        reader = panel.reader("plant/*")
        await learn(plc, panel)
        written = [b"%d" % number for number in range(20)]
        with without_control_messages(panel):
            writer = plc.writer(Topic("plant/alarm", order))
            for data in written:
                writer.write(data)
            taken = await take(reader, len(written))
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"declared")
        taken += await take(reader, 1)
        assert [each.data for each in taken] == [*written, b"declared"]
        assert not any(each.dropped_before for each in taken)
        assert (panel.counters.unclaimed, panel.counters.lost) == (0, 0)


@in_a_loop
async def test_a_closed_writers_sample_from_before_a_gap_is_not_the_first():
    async with group() as (order, plc, panel):
        topic = Topic("plant/alarm", order)

        def publish(data):
            writer = plc.writer(topic)
            written = writer.write(data)
            writer.close()
            return written

        earlier = panel.reader(topic)
        await learn(plc, panel)
        channel = panel._domains[order.key].channel
        channel.pause(-1)
        assert publish(b"for the closed reader") is not None
        earlier.close()
        await learn(plc, panel)
        assert publish(b"skipped") is None
        await learn(panel, plc)
        reader = panel.reader("plant/*")
        await learn(plc, panel)
        await learn(panel, plc)
        channel.resume(-1)
        assert publish(b"first") is not None
        assert (await reader.read(DEADLINE_S)).data == b"first"
