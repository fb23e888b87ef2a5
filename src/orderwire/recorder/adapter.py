"""The part of a bridge that speaks to the other system."""

from abc import ABC, abstractmethod
from collections.abc import Sequence

from orderwire.base.patterns import Patterns
from orderwire.messaging.transient.history import META, TAG, origin_of
from orderwire.participant import Sample
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report

FROM_LOG = META.pack(TAG, 0, 0)
"""The `Sample.meta` of what `--position` sends. It makes `is_last_value` true."""


class Selection:
    """The topics that the patterns of `--in` or `--out` select, without those of `--exclude`."""

    def __init__(self, patterns: Sequence[str], excluded: Sequence[str] = ()) -> None:
        """Parse the patterns. Raises LocalProtocolError for an invalid one."""
        self._wanted = Patterns(patterns)
        self._unwanted = Patterns(excluded)
        self.patterns = self._wanted.texts
        self.excluded = self._unwanted.texts

    def __bool__(self) -> bool:
        return bool(self.patterns)

    def __contains__(self, topic: str) -> bool:
        return topic in self._wanted and not self.excludes(topic)

    def excludes(self, topic: str) -> bool:
        """Return whether `--exclude` leaves a topic out."""
        return bool(self.excluded) and topic in self._unwanted


def is_last_value(sample: Sample) -> bool:
    """Return whether a `TransientLocal` or `Persistent` writer keeps a sample for late readers."""
    return sample.meta is not None and origin_of(sample.meta) is not None


def is_transient_local(sample: Sample) -> bool:
    """Return whether a `TransientLocal` writer keeps a sample for late readers."""
    meta = sample.meta or b""
    return meta.startswith(TAG) and meta != FROM_LOG and is_last_value(sample)


class Adapter(ABC):
    """The interface through which a bridge receives from and sends to the other system.

    All methods run on the event loop. `send` may be called before `run` has connected.
    """

    def __init__(self, topics_in: Selection, topics_out: Selection) -> None:
        self.topics_in = topics_in
        self.topics_out = topics_out
        self.report = Report()
        self.holds_writers = True
        """Whether writers wait when `send` falls behind. If not, the oldest samples are dropped."""

    @abstractmethod
    async def run(self, inbound: Inbound) -> None:
        """Stay connected, and write arriving messages to `inbound`, until cancelled.

        If a bridge that does not store first has to join again, this is cancelled and called with
        a new `inbound`.
        """

    @abstractmethod
    async def send(self, sample: Sample) -> None:
        """Pass on a sample of `topics_out`, waiting while the other system cannot take it.

        Count it in `report`, as `("out", "forwarded")` or otherwise.
        """

    def close(self) -> None:  # noqa: B027
        """Release the state that was kept for the next `run`, and count its messages as dropped."""

    async def stop_input(self) -> None:  # noqa: B027
        """Accept no more messages, and write those that have been accepted."""

    async def flush(self) -> None:  # noqa: B027
        """Wait until the other system has acknowledged all that was sent."""

    async def try_flush(self) -> bool:
        """Like `flush`, but return False instead of letting a stalled topic delay the others."""
        await self.flush()
        return True

    @property
    def unacknowledged(self) -> int:
        """The number of samples that `flush` waits for."""
        return 0
