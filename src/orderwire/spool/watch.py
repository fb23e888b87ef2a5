"""Checks that the log responds, and that it is the cluster for which a spool holds samples.

An address can lead to another cluster, for example after a configuration mistake. Uploading there
would remove the samples from the spool without their reaching the intended log. The spool therefore
records its cluster's id, and adopts another one only while it holds no samples.

A probe takes about 300 bytes of a metered link, so it needs a cause: a client's error, or an
overdue acknowledgement of samples or of a status. Only a new connection can lead to another
cluster, so acknowledgements that follow a disconnection wait for a probe.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from orderwire.spool.directory import CLUSTER
from orderwire.spool.disk import Disk
from orderwire.spool.upload.brokers import REQUEST_S, AdminWait, Brokers

_LOG = logging.getLogger(__name__)

PROBE_S = 1.0
"""Interval between probes while there is a cause."""
ROUTINE_S = 120.0
"""The same without a cause."""
RESPONSE_TIMEOUT_S = 5.0
"""The log is unreachable after this long without a response; after `PROBE_S` with an error."""
_POLL_S = 0.005
_OUTAGE_POLL_S = 0.05


class LogWatch:
    """Probes the brokers, and verifies that they are the spool's cluster.

    Uploads may proceed only while `is_verified` is set.
    """

    def __init__(
        self,
        brokers: Brokers,
        disk: Disk,
        *,
        holds_samples: Callable[[bool], bool],
        replaced: Callable[[], None],
    ) -> None:
        """Start with an unverified log.

        `holds_samples(only_inherited)` returns whether any wait for an upload. `replaced` is called
        if the address leads to another cluster than before.
        """
        self.is_verified = asyncio.Event()
        self.verified_at = 0.0
        """The event-loop time at which `is_verified` was last set; 0 if it never was."""
        self.outage = ""
        """Describes the present outage, and is empty while the brokers respond."""
        self.rejection = ""
        """Why the brokers that respond must not get the samples, or do not let this client in."""
        self._brokers = brokers
        self._disk = disk
        self._directory = disk.store.directory
        self._holds_samples = holds_samples
        self._replaced = replaced
        self._loop = asyncio.get_running_loop()
        self._cluster: str | None = None
        """The id of the cluster that this process last accepted."""
        self._routine_at = 0.0
        self._doubts = self._disconnections = 0
        """The counts of `Brokers` at the last response to a probe."""

    @property
    def is_confirmed(self) -> bool:
        """Whether the cluster was verified after the last disconnection."""
        return self.is_verified.is_set() and self._disconnections == self._brokers.disconnections

    async def check(self, admin: Callable[[], Any], waiting_since: float | None) -> None:
        """Probe the log if there is a cause, and wait for its response.

        `admin` returns the present admin client. `waiting_since` is the event-loop time since
        which samples have waited without any acknowledgement.
        """
        admin().poll(0)
        now = self._loop.time()
        is_overdue = waiting_since is not None and now > waiting_since + 2 * PROBE_S
        has_cause = is_overdue or self._doubts != self._brokers.doubts or not self.is_confirmed
        if has_cause or now >= self._routine_at:
            await self._probe(admin)
            self._routine_at = now + ROUTINE_S

    async def _probe(self, admin: Callable[[], Any]) -> None:
        cluster = await self._cluster_id(admin)
        self._doubts = self._brokers.doubts
        self._disconnections = self._brokers.disconnections
        had_outage = self.outage
        self.outage = ""
        if cluster != self._cluster:
            self.is_verified.clear()
            if self._cluster is not None:
                self._replaced()
            if not await self._bind(cluster):
                return
            self._cluster = cluster
        if not self.is_verified.is_set():
            if had_outage:
                _LOG.warning("the log responds again; uploading the spool %s", self._directory)
            self.rejection = ""
            self.verified_at = self._loop.time()
            self._brokers.recovered()
            self.is_verified.set()

    async def _cluster_id(self, admin: Callable[[], Any]) -> str:
        brokers = self._brokers
        began = self._loop.time()
        response = None
        wait = AdminWait(brokers)
        client = admin()
        while not (response and response.done() and response.exception() is None):
            if client is not admin():
                client = admin()
                response = None
            wait.poll(client)
            if brokers.rejection is not None:
                self._reject(f"cannot log in to {brokers}")
            elif self._loop.time() > began + (PROBE_S if brokers.failing else RESPONSE_TIMEOUT_S):
                if not self.outage:
                    _LOG.warning("no response from %s; spooling to %s", brokers, self._directory)
                self.outage = f"no response from {brokers}"
                self.is_verified.clear()
            if response is None or (response.done() and response.exception() is not None):
                response = client.describe_cluster(request_timeout=5 * REQUEST_S)
            await asyncio.sleep(_OUTAGE_POLL_S if self.outage or self.rejection else _POLL_S)
        return str(response.result().cluster_id or "")

    async def _bind(self, cluster: str) -> bool:
        """Bind the spool to a cluster, or return False if it holds samples for another."""
        store = self._disk.store
        try:
            expected = await self._disk.call(store.cluster)
        except OSError as error:
            self._reject(str(error))
            return False
        if expected not in ("", cluster):
            if self._holds_samples(self._cluster is None):
                self._reject(
                    f"the spool {self._directory} has samples for cluster {expected}, but brokers "
                    f"{self._brokers.servers} belong to cluster {cluster}; correct the address, or "
                    f"delete {self._directory / CLUSTER} to upload them there"
                )
                return False
            _LOG.warning(
                "the spool %s now uploads to cluster %s instead of %s",
                self._directory,
                cluster,
                expected,
            )
        if expected != cluster:
            try:
                await self._disk.call(store.bind, cluster)
            except OSError as error:  # a full disk must not keep samples from the log
                _LOG.warning("%s", error)
        return True

    def _reject(self, reason: str) -> None:
        if not self.rejection:
            _LOG.error("%s", reason)
        self.rejection = reason
        self.is_verified.clear()
