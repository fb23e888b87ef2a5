"""Transactional producers whose transactions overlap in the topic of one disk fault."""

from collections.abc import Sequence
from random import Random

from confluent_kafka import Producer

from orderwire_lab.chaos.disks.clients import BATCH_RECORDS, FATAL_ERRORS, Clients, discard
from orderwire_lab.chaos.disks.deployment import WAIT_SECONDS_MAX
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.waiting import attempts

_TIMEOUT_MS = 600_000
"""Longer than a round, so that no timeout ends a transaction which the brokers have forgotten."""
_COMMITTED_SHARE = 0.6
_ENDED_SHARE = 0.7


class TransactionalClients:
    """Writes to partition 0. Without `ids` it does nothing. Call `close` at the end."""

    def __init__(self, clients: Clients, ids: Sequence[str], rng: Random) -> None:
        self.outcomes: dict[bytes, bool | None] = {}
        """See `checker.Observed`."""
        self.requested: list[list[bytes]] = []
        """The values of each transaction whose commit was requested."""
        self.open: dict[str, list[bytes]] = {}
        """The values of each id's open transaction."""
        self._clients = clients
        self._ids = ids
        self._rng = rng
        self._producers: dict[str, Producer] = {}

    def step(self) -> None:
        """Let each producer write a batch, and end some transactions. Raises KafkaException."""
        for name in self._ids:
            self._write(name)
        for name in self._ids:
            if self._rng.random() < _ENDED_SHARE:
                self._end(name, commit=self._rng.random() < _COMMITTED_SHARE)

    def finish(self) -> None:
        """Let each id write and end a transaction. Raises ChaosFailed.

        A producer that fails is replaced, as in an application.
        """
        for name in self._ids:
            commit = self._rng.random() < _COMMITTED_SHARE
            for _ in attempts(WAIT_SECONDS_MAX):
                try:
                    self._write(name)
                    self._end(name, commit=commit)
                    break
                except FATAL_ERRORS as error:
                    self._abandon(name)
                    failure = str(error)
            else:
                raise ChaosFailed(f"{name} cannot end a transaction: {failure}")

    def close(self) -> None:
        """Drop the producers. Their successors abort the open transactions."""
        for name in list(self._producers):
            self._abandon(name)

    def _abandon(self, name: str) -> None:
        self.open.pop(name, None)
        discard(self._producers.pop(name))

    def _write(self, name: str) -> None:
        if name not in self._producers:
            settings = {"transactional.id": name, "transaction.timeout.ms": _TIMEOUT_MS}
            self._producers[name] = self._clients.producer(settings)
            self._producers[name].init_transactions(WAIT_SECONDS_MAX)
        producer = self._producers[name]
        if name not in self.open:
            producer.begin_transaction()
            self.open[name] = []
        for _ in range(BATCH_RECORDS):
            value = self._clients.send(producer, 0)
            self.open[name].append(value)
            self.outcomes[value] = False
        if producer.flush(WAIT_SECONDS_MAX):
            raise ChaosFailed(f"the records of {name} were not acknowledged")

    def _end(self, name: str, *, commit: bool) -> None:
        producer, values = self._producers[name], self.open.pop(name)
        if not commit:
            producer.abort_transaction(WAIT_SECONDS_MAX)
            return
        self.outcomes |= dict.fromkeys(values, None)
        self.requested.append(values)
        producer.commit_transaction(WAIT_SECONDS_MAX)
        self.outcomes |= dict.fromkeys(values, True)
