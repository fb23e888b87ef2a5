"""The demo's guest: it joins, is killed, restarts, and then reads every member's voice topic."""

import asyncio
import time
from functools import partial

import msgspec

from orderwire.demo.children import Parent
from orderwire.demo.settings import (
    CONTROL,
    DOMAIN,
    LIFETIME_MS,
    ORDERED,
    GuestSettings,
    trace_of,
)
from orderwire.participant import DeltaCausal, Participant, Sample, Trace, Unordered
from orderwire.trace.publish import TopicSink

_POLL_S = 0.05


async def _run(leader: Parent) -> None:
    settings = msgspec.json.decode(await leader.settings(), type=GuestSettings)
    trace = trace_of(settings.run, settings.brokers)
    trace.load()
    leader.say("loaded")
    sink = None
    if not settings.listens:
        sink = TopicSink(settings.brokers, trace.topic)
        trace = Trace(run=trace.run, sink=sink, timer_slack_ms=trace.timer_slack_ms)
    since = time.time()
    guest = Participant(
        settings.name,
        domain=DOMAIN,
        bootstrap=settings.bootstrap,
        wish=settings.me,
        listen=settings.listen,
        trace=trace,
        impairment=settings.impairment,
    )
    received = {ORDERED: 0, CONTROL: 0}

    def count(group: str, _sample: Sample) -> None:
        received[group] += 1

    async with guest:
        if settings.listens:
            for group, kind in ((ORDERED, DeltaCausal), (CONTROL, Unordered)):
                order = kind(lifetime_ms=LIFETIME_MS, domain=group)
                guest.reader("voice/*", order=order, callback=partial(count, group))
        # The first incarnation will be killed; the audit needs the record of its start.
        while sink is not None and not sink.acknowledged:
            await asyncio.sleep(_POLL_S)
            sink.poll()
        leader.say("there", listens=guest.listens, id=int(guest.id), since=since)
        while (told := await leader.order()) is not None and told["do"] != "leave":
            pass
    leader.say("left", received=received)


if __name__ == "__main__":
    asyncio.run(_run(Parent()))
