"""Wrong and stepping clocks of a site's host."""

import asyncio
import time

from orderwire.base import stream
from orderwire_lab.chaos.edge.sites import NOTICE_S, Sites
from orderwire_lab.chaos.rounds import Fault

ERRORS = ("1970", "behind", "ahead")
CORRECTIONS = ("never", "running", "stopped", "outage", "offline-start", "reboot")
_HOUR_S, _DAY_S = 3_600, 86_400


class ClockFaultPlan:
    """The details that the seed of a `wrong-clock` or `step-clock` fault decides."""

    def __init__(self, sites: Sites, fault: Fault) -> None:
        self._sites, self._site, self._seconds = sites, fault.member, fault.seconds
        self._host = sites.hosts[fault.member]
        rng = stream(fault.seed, "clock")
        self._error_s = {
            "1970": 40 - int(time.time()),
            "behind": -rng.randint(8, 400) * _DAY_S,  # beyond the default retention
            "ahead": rng.randint(2, 30) * _HOUR_S,  # beyond what brokers accept by default
        }[rng.choice(ERRORS)]
        self._correction = rng.choice(CORRECTIONS)
        self._by_ntp = rng.random() < 0.7
        self._restarts = rng.random() < 0.5

    def set_wrong(self) -> None:
        """Give the host its wrong time."""
        self._host.set_clock(self._error_s)

    def _set_right(self) -> None:
        self._host.set_clock(0, synchronised=self._by_ntp)

    async def step(self) -> None:
        """Step a right clock away and back."""
        self.set_wrong()
        await asyncio.sleep(self._seconds)
        self._set_right()

    async def correct(self) -> None:
        """Correct the clock with which the host has booted."""
        sites, site = self._sites, self._site
        await sites.forwards(site)
        sites.journal.record("correction", process=site, when=self._correction)
        if self._correction == "running":
            self._set_right()
        elif self._correction == "stopped":
            async with sites.bridge_down(site):
                self._set_right()
        elif self._correction != "never":
            with self._host.cut_off():
                await self._correct_offline()

    async def _correct_offline(self) -> None:
        sites, site = self._sites, self._site
        if self._correction == "reboot":
            await sites.forwards(site)
            async with sites.bridge_down(site, kill=self._restarts):
                self._host.boot()
                self._set_right()
            return
        if self._correction == "offline-start":
            async with sites.bridge_down(site):
                began = time.monotonic()
        else:
            await sites.status(site, lambda each: "no response" in each["text"], NOTICE_S)
            began = time.monotonic()
        await sites.forwards(site)
        if self._restarts:
            async with sites.bridge_down(site):
                self._set_right()
        else:
            self._set_right()
        await sites.forwards(site)
        sites.journal.record("offline", process=site, began=began)
