"""Renamed methods and attributes stay usable under their released names."""

from orderwire.broker.replication.aliases import released_names


@released_names(lose="step_down", office="leadership")
class Renamed:
    def __init__(self) -> None:
        self.leadership = "leader"

    def step_down(self) -> None:
        self.leadership = "follower"


def test_old_names_call_read_and_write_the_new_ones():
    renamed = Renamed()
    renamed.lose()
    assert renamed.office == "follower"
    renamed.office = "candidate"
    assert vars(renamed) == {"leadership": "candidate"}
