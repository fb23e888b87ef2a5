"""Makes a broker read its wall clock every 50 ms, so that a day need not last a second."""

import sys

if "broker" in sys.orig_argv:
    from orderwire.broker.server import server

    assert server._TICK_S
    server._TICK_S = 0.05
