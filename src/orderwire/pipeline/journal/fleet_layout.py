"""Where a lake keeps its fleet's position. Needs no Spark."""

from orderwire.pipeline.journal import fleet_migration
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.journal.records import FLEET_FOLDER
from orderwire.pipeline.storage.lake import Lake

FOLDER = FLEET_FOLDER
POSITION = "position"
STAGED = "staged"


def home_of(lake: Lake) -> Lake:
    """Return the inner lake that has the table `POSITION`."""
    home = Lake(lake.root / FOLDER)
    home.declare(POSITION)
    return home


def is_position(journal: CommitJournal) -> bool:
    """Return whether this is the journal of a fleet's position."""
    return (journal.lake.root.name, journal.table) == (FOLDER, POSITION)


def held_batch(journal: CommitJournal) -> int | None:
    """Return the last batch of the fleet that one of its tables holds."""
    if journal.last and journal.last.fleet_batch is not None:
        return journal.last.fleet_batch
    return journal.lake.recorded(journal.table, fleet_migration.APPLICATION)
