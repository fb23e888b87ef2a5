"""Spark's streaming checkpoints, and how they relate to the lake's tables."""

import json
import uuid
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from threading import Thread
from typing import TYPE_CHECKING

from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.errors import LakeError, TopicChangedError
from orderwire.pipeline.log.topic_probe import TopicProbe
from orderwire.pipeline.storage.delta_log import COMMIT_KEY
from orderwire.pipeline.storage.lake import Lake

if TYPE_CHECKING:
    from pyspark.sql.streaming.query import StreamingQuery

CHECKPOINTS = "_checkpoints"


def application_of(checkpoint: Location) -> str:
    """Return the application id of a checkpoint, creating both if necessary.

    A new checkpoint starts at batch 0 again. Under an earlier checkpoint's id its batches would be
    taken for replays.
    """
    file = checkpoint / "application"
    if not file.exists():
        put(file, f"{checkpoint.name}.{uuid.uuid4().hex[:12]}".encode(), sync=True)
    return file.read_bytes().decode()


def applications_of(lake: Lake, table: str, name: str) -> list[str]:
    """Return the ids under which checkpoints of this name have written to a table."""
    folders = (lake.path(table) / "data").glob("*." + "[0-9a-f]" * 12)
    return [folder.name for folder in folders if folder.stem == name]


def last_batch(checkpoint: Location, log: str) -> int:
    """Return the newest batch in the checkpoint's log `offsets` or `commits`; -1 if it is empty."""
    names = (file.name for file in (checkpoint / log).glob("*"))
    return max((int(name) for name in names if name.isdigit()), default=-1)


def end_offsets(checkpoint: Location, batch: int, topic: str) -> dict[int, int]:
    """Return where a micro-batch ends; Spark logs this before it runs it. Raises LakeError."""
    path = checkpoint / "offsets" / str(batch)
    try:
        source = (
            path.read_bytes().decode().splitlines()[2]
        )  # after the version and the batch's metadata
        offsets = json.loads(source[source.index("{") :])[topic]
        return {int(partition): int(offset) for partition, offset in offsets.items()}
    except (OSError, ValueError, LookupError) as error:
        raise LakeError(
            f"cannot read Spark's offset log {path} ({error}); run again to continue from the table"
        ) from None


def check_checkpoint(lake: Lake, table: str, checkpoint: Location) -> None:
    """Raise LakeError if continuing from a checkpoint would leave rows out of a table."""
    application = application_of(checkpoint)
    recorded = lake.recorded(table, application)
    batch = -1 if recorded is None else recorded
    agrees = last_batch(checkpoint, "commits") <= batch <= last_batch(checkpoint, "offsets")
    for commit in [] if recorded is None else lake.history(table):
        if commit.get(COMMIT_KEY, {}).get("application") == application:
            break
        agrees &= commit.get("operation") != "RESTORE"  # it keeps the transaction versions
    if not agrees:
        raise LakeError(
            f"checkpoint {checkpoint} does not match table {table}: one of them was restored or "
            "removed. Remove the checkpoint to read the topic again; rows that the table already "
            "holds are not added twice"
        )


def check_topic(checkpoint: Location, probe: TopicProbe | None) -> None:
    """Tie a checkpoint to its topic's id. Raises TopicChangedError if the id has changed."""
    if probe is None or (current := probe.topic_id()) is None:
        return
    file = checkpoint / "topic_id"
    if not file.exists():
        put(file, current.encode(), sync=True)
    elif (recorded := file.read_bytes().decode()) != current:
        raise TopicChangedError(
            f"the topic was recreated, or this is another cluster: its id is {current}, not "
            f"{recorded}. Remove the checkpoint {checkpoint} to read it from its start"
        )


def start_checked(
    lake: Lake,
    tables: Iterable[str],
    checkpoint: Location,
    start: Callable[[], "StreamingQuery"],
    probe: TopicProbe | None = None,
) -> "StreamingQuery":
    """Start a query as the only user of a checkpoint that matches its tables and its topic."""
    with ExitStack() as held:
        held.enter_context(lake.lock(checkpoint.name, f"query with checkpoint {checkpoint}"))
        check_topic(checkpoint, probe)
        for table in tables:
            check_checkpoint(lake, table, checkpoint)
            lake.clean(table, application_of(checkpoint))
        query = start()
        release_after(query, held.pop_all())
    return query


def release_after(query: "StreamingQuery", held: ExitStack) -> None:
    """Release resources once a query has terminated."""

    def wait() -> None:
        with suppress(Exception), held:  # the query's owner receives its failure
            query.awaitTermination()

    Thread(target=wait, name="orderwire-query-resources", daemon=True).start()
