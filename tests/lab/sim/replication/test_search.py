"""The search finds what is wrong, by a shortest history, and visits everything when nothing is."""

from broker_harness.replication_crude import CrudeReplica

from orderwire.base import Instant
from orderwire.broker.replication.effects import Effects
from orderwire.kafka.parts import Buffer
from orderwire_lab.sim.replication.clients import ProducerSettings
from orderwire_lab.sim.replication.search import SEARCH_SETTINGS, SearchScope, StateSearch

ONE = (ProducerSettings(batches=(1,)),)


class Hasty(CrudeReplica):
    """Answers before anybody else has it."""

    def produce(
        self, token: int, connection: int, records: Buffer, acks: int, now: Instant
    ) -> Effects:
        return super().produce(token, connection, records, 1, now)


def test_everything_is_visited() -> None:
    found = StateSearch(CrudeReplica, SEARCH_SETTINGS, SearchScope(producers=ONE)).run()
    assert found.complete
    assert found.violations == {}
    assert found.stuck == 0
    assert 5 < found.states < 500


def test_a_violation_is_found_by_a_short_history() -> None:
    found = StateSearch(Hasty, SEARCH_SETTINGS, SearchScope(producers=ONE)).run()
    assert found.violations.keys() == {"I1"}
    assert found.violations["I1"][1:] == ["send 0 0"]


def test_the_same_search_finds_the_same() -> None:
    first, second = (
        StateSearch(
            CrudeReplica, SEARCH_SETTINGS, SearchScope(producers=ONE, breaks=1, states_max=300)
        ).run()
        for _ in range(2)
    )
    assert first == second
