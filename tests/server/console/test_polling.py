"""How often the console polls a source."""

import asyncio

from virtual_loop import VirtualLoop

from orderwire.server.console.polling import Poller, PollResult


class Clock:
    def __init__(self):
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self.polls = []

    async def poll(self):
        self.polls.append(round(self._loop.time() - self._began))
        return PollResult({"time": self.polls[-1]}, {})

    async def disconnect(self):
        pass


def test_metrics_need_few_polls_and_a_browser_gets_fresh_values():
    async def run():
        poller = Poller(clock := Clock())
        poller.keep_polling(20)
        await asyncio.sleep(45)
        poller.refresh()
        await asyncio.sleep(10)
        assert (await poller.latest()).summary == {"time": 55}
        await asyncio.sleep(5)
        await poller.close()
        assert clock.polls == [0, 20, 40, 45, 55, 57, 59]

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())
