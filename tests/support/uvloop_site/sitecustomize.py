"""With this folder on PYTHONPATH, `asyncio.run` and `asyncio.new_event_loop` use uvloop.

It sets no event loop policy, because Python 3.14 deprecates those.
"""

import asyncio


def _new_event_loop() -> asyncio.AbstractEventLoop:
    import uvloop

    return uvloop.new_event_loop()


asyncio.new_event_loop = asyncio.events.new_event_loop = _new_event_loop
