"""The computer of a site: its uplink, its clock and its boots."""

import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from orderwire_lab.chaos.edge import host_clock
from orderwire_lab.chaos.journal import Journal
from orderwire_lab.chaos.network import SERVER, HostNetwork

_FIRST_UPTIME_NS = 20 * 10**9
_WITH_BOOT_ID = 'mount -n --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
"""Runs in a private mount namespace, so only that command sees the id."""


class SiteHost:
    """One site's host for one round. `name` is its name in the network."""

    def __init__(self, site: str, name: str, network: HostNetwork, folder: Path) -> None:
        self.site, self.name, self.network = site, name, network
        self.dds_domain = list(network.addresses).index(name)
        self.home = folder / site
        self.home.mkdir()
        self.spool = self.home / "orderwire" / "spool"
        self._journal = Journal(folder, "hosts")
        self._clock = host_clock.open_clock(self.home / "clock")
        self.boot()

    def boot(self) -> None:
        """Give later bridges a new boot id, uptime and runtime directory."""
        boot_id = uuid.uuid4()
        self._journal.record("boot", process=self.site)
        self._runtime = self.home / f"boot-{boot_id.hex[:8]}"
        self._runtime.mkdir(0o700)
        (self._runtime / "boot_id").write_text(f"{boot_id}\n")
        self._clock.booted_ns = time.clock_gettime_ns(host_clock.UPTIME) - _FIRST_UPTIME_NS

    def set_clock(self, error_s: int, *, synchronised: bool = False) -> None:
        """Step the wall clock to this distance from the true time."""
        self._clock.error_ns = error_s * 10**9
        self._clock.synchronised = synchronised
        self._journal.record("clock", process=self.site, error_s=error_s)

    def environment(self, cyclone: str = "") -> dict[str, str]:
        """Return the variables of a process of the site, with this configuration of Cyclone."""
        return {
            "XDG_STATE_HOME": str(self.home),
            "XDG_RUNTIME_DIR": str(self._runtime),
            "ORDERWIRE_RUNTIME_DIR": str(self._runtime),
            "STATE_DIRECTORY": "",
            "CYCLONEDDS_URI": cyclone,
        }

    def orderwire(self) -> list[str]:
        """Return the command `orderwire` with this host's clock and boot id."""
        private = ["unshare", "--mount", "--propagation=private"]
        boot = ["sh", "-c", _WITH_BOOT_ID, str(self._runtime / "boot_id")]
        python = [sys.executable, "-P", host_clock.__file__, str(self.home / "clock")]
        return [*private, *boot, *python]

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """Drop all packets from other hosts, and those to the server."""
        address = self.network.addresses[self.name]
        with (
            self.network.dropping(self.name, [f"ip saddr != {address} drop"]),
            self.network.dropping(SERVER, [f"ip saddr {address} drop"]),
        ):
            yield
