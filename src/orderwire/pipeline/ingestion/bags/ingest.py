"""Ingests MCAP files and ROS bags into one typed table per topic, exactly once."""

import hashlib
import logging
import re
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby
from os import PathLike, fspath
from typing import NamedTuple

import msgspec
from pyspark.sql import SparkSession

from orderwire.base.extras import optional_imports
from orderwire.base.names import is_name
from orderwire.base.tabular.locations import Location, files_under, locate, remove_folder
from orderwire.pipeline.decoding.encodings.readers import RAW, reader_of
from orderwire.pipeline.decoding.encodings.ros2_types import paths_of
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.decoding.kinds import FILE_COLUMNS, NAME_COLUMNS
from orderwire.pipeline.errors import OptionError, PipelineError
from orderwire.pipeline.ingestion.bags.ledger import BagLedger
from orderwire.pipeline.ingestion.bags.presence import Undone
from orderwire.pipeline.ingestion.bags.robots import BagRobot
from orderwire.pipeline.ingestion.bags.tasks import (
    BagPiece,
    BagShare,
    DividedShare,
    StagedPieces,
    divide_all,
    survey,
)
from orderwire.pipeline.ingestion.typed.dead_letters import SUFFIX
from orderwire.pipeline.ingestion.typed.landing import Landing, appending
from orderwire.pipeline.journal.bag_positions import Expected
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.jobs import described
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.spark.sizes import TASKS_PER_CORE, groups_of
from orderwire.pipeline.spark.steps import Steps, run_together
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import reset_folder
from orderwire.pipeline.storage.tables import TABLES
from orderwire.records.bags.files import NO_FILES, by_topic, reconcile
from orderwire.records.bags.layout import ROBOT, Layout
from orderwire.records.bags.playback import cut_notice
from orderwire.records.bags.rosbag2 import METADATA, Manifest, read_manifest
from orderwire.records.schema_topic import reference
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.ros2 import Ros2Types

_LOG = logging.getLogger(__name__)

TASK_BYTES_MIN = 1 << 20
TASK_BYTES_MAX = 32 << 20
ROUND_BYTES_PER_CORE = 2 << 30
"""Limits the staged data, and the work that a crash can undo."""
_ROW_BYTES = 100


class FilesIngested(msgspec.Struct, frozen=True):
    """What `ingest_files` did."""

    rows: dict[str, int]
    """Rows added, by table, including dead-letter tables."""
    raw: dict[str, int]
    """By table, the added rows that have only `_raw`, because they lack a usable definition."""
    damage: list[str]
    """The files and chunks that could not be read, the announced messages that are missing, and the
    tables that refused their rows. Everything else was ingested."""


def ingest_files(
    spark: SparkSession,
    lake: Lake,
    files: Iterable[str | PathLike[str]] | str | PathLike[str],
    types: Iterable[str | PathLike[str]] | str | PathLike[str] = (),
    *,
    robot: str | None = None,
    retry_dead_letters: bool = False,
) -> FilesIngested:
    """Append the messages of MCAP files and ROS bags to one table per topic, each exactly once.

    A chunk is identified by its content, so files may be renamed, copied or still growing.
    Messages that a Delta `RESTORE` has removed are appended again.

    Args:
        spark: A session with its own JVM, not Spark Connect.
        lake: The lake that holds the tables. Topic `/imu/data` becomes table `imu.data`.
        files: Files or folders, local or on `s3://`. Folders are searched for MCAP files, ROS 2
            bags and ROS 1 bags.
        types: Local `.msg` and `.idl` files, or folders of them, for the ROS 2 types that a bag
            does not define. They override the standard types.
        robot: The value of the column `_robot` in the new rows. Use the `--prefix` of the robot's
            bridge, so that its bags close its gaps. Messages that the bridge has recorded
            are then left out.
        retry_dead_letters: Decode the dead letters of these files again.

    Raises:
        PipelineError: An argument is invalid, or the lake cannot be used.
    """
    if not compat.has_jvm(spark):
        raise OptionError("ingesting files needs a session with its own JVM")
    paths, folders = _find([files] if isinstance(files, str | PathLike) else files)
    type_files = paths_of(types)
    known = find_types(type_files)
    robot = robot_name(robot)
    sources = SchemaSources({}, types=type_files)
    prepare_executors(spark, "lz4", "mcap", "zstandard")
    staging = lake.root / "_staging" / "bags" / uuid.uuid4().hex
    with lake.lock("bags", "ingest of files"), described(spark, "ingest of files"):
        remove_folder(staging.parent)
        ledger = BagLedger(lake)
        run = _Run(spark, lake, ledger, staging, folders, known, robot, sources, retry_dead_letters)
        try:
            for number, shares in enumerate(run.rounds(paths)):
                remove_folder(staging)
                reset_folder(staging)
                with described(spark, f"batch {number}"):
                    run.land(shares)
            run.record_coverage()
        finally:
            remove_folder(staging)
    return FilesIngested(dict(run.rows), dict(run.raw), run.problems())


def find_files(given: Iterable[str | PathLike[str]]) -> list[Location]:
    """Expand folders. Raises OptionError."""
    return _find(given)[0]


def find_types(given: Iterable[str | PathLike[str]] | str | PathLike[str]) -> Ros2Types:
    """Index `.msg` and `.idl` files. Raises OptionError."""
    try:
        return Ros2Types([given] if isinstance(given, str | PathLike) else given)
    except SchemaError as error:
        raise OptionError(str(error)) from None


def robot_name(given: str | None) -> str | None:
    """Spell a robot's name as a bridge does its prefix. Raises OptionError."""
    if given is None:
        return None
    if not is_name(name := given.strip("/")):
        raise OptionError(f"robot {given!r} must be a name such as fleet/r7, without spaces or '*'")
    return name


class _Folder(NamedTuple):
    manifest: Manifest
    whole: bool
    """Whether all its files were requested."""


def _find(given: Iterable[str | PathLike[str]]) -> tuple[list[Location], dict[Location, _Folder]]:
    with optional_imports():
        import mcap  # noqa: F401  # fail here rather than in a task

    found: dict[Location, None] = {}
    folders: dict[Location, _Folder] = {}
    for path in (locate(fspath(each)).absolute() for each in given):
        if not path.exists():
            raise OptionError(f"{path} does not exist")
        if not path.is_dir():
            if path.parent not in folders:
                folders[path.parent] = _Folder(_manifest(path.parent), whole=False)
            found[path] = None
            continue
        names: dict[Location, list[str]] = defaultdict(list)
        for each in files_under(path):
            names[each.parent].append(each.name)
        paths: list[Location] = []
        for folder, inside in names.items():
            manifest = _manifest(folder) if METADATA in inside else Manifest()
            folders[folder] = _Folder(manifest, whole=True)
            paths += [folder / name for name in manifest.select(inside)]
        if not paths:
            raise OptionError(f"{NO_FILES.format(path)}; for text files, add --table NAME")
        found |= dict.fromkeys(paths)
    return list(found), folders


def _manifest(folder: Location) -> Manifest:
    file = folder / METADATA
    try:
        return read_manifest(str(file), file.read_bytes()) if file.exists() else Manifest()
    except OSError as error:
        return Manifest(damage=f"cannot check the bag against {file}: {error}")


def table_of(topic: str) -> str:
    """Return a topic's table. A name that is not valid or is reserved gets a digest."""
    wanted = topic.removeprefix("/").replace("/", ".")
    name = re.sub(r"[^A-Za-z0-9._-]", "_", wanted).lstrip("._-")[:160]
    if name and name == wanted and name.lower() not in TABLES and not name.endswith(SUFFIX):
        return name
    return f"{name or 'topic'}-{hashlib.sha256(wanted.encode()).hexdigest()[:8]}"


class _Found(NamedTuple):
    """A channel's messages in one block."""

    piece: BagPiece
    schema: Schema
    messages: int
    size: int


@dataclass
class _Run:
    spark: SparkSession
    lake: Lake
    ledger: BagLedger
    staging: Location
    folders: dict[Location, _Folder]
    types: Ros2Types
    robot: str | None
    sources: SchemaSources
    retry: bool
    layouts: dict[Location, Layout] = field(default_factory=dict)
    """By file, like the next two."""
    read: dict[Location, Counter[int]] = field(default_factory=lambda: defaultdict(Counter))
    """The messages that were read, by channel."""
    skipped: dict[Location, list[str]] = field(default_factory=lambda: defaultdict(list))
    """Why parts could not be read."""
    rows: Counter[str] = field(default_factory=Counter)
    raw: Counter[str] = field(default_factory=Counter)
    """This and `rows` are those of `FilesIngested`."""
    refused: dict[str, str] = field(default_factory=dict)
    """By table, why it did not take its messages."""
    undecodable: set[tuple[str, Schema | None]] = field(default_factory=set)
    """The topics and schemas whose messages are stored undecoded."""
    contents: dict[Location, dict[tuple[int, str], Expected]] = field(default_factory=dict)
    """With a robot, `DividedShare.contents` of each file."""

    def __post_init__(self) -> None:
        self._live = None if self.robot is None else BagRobot(self.lake, self.robot, self.staging)

    def rounds(self, paths: Sequence[Location]) -> Iterator[list[BagShare]]:
        context = self.spark.sparkContext
        cores = context.defaultParallelism
        surveys = context.parallelize(paths, min(len(paths), TASKS_PER_CORE * cores))
        with described(self.spark, "survey"):
            layouts = surveys.map(partial(survey, dict(self.ledger.cuts))).collect()
        self.layouts = dict(zip(paths, layouts, strict=True))
        total = sum(block.size for layout in layouts for block in layout.blocks)
        task_bytes = min(max(total // (2 * cores), TASK_BYTES_MIN), TASK_BYTES_MAX)
        shares: list[BagShare] = []
        for path, layout in self.layouts.items():
            compressed = self.folders[path.parent].manifest.compressed
            if layout.cut_at is not None:
                _LOG.warning("%s", cut_notice(path, layout.cut_at))
            groups = groups_of(layout.blocks, lambda block: block.size, task_bytes)
            for blocks in groups if layout.identity else ():
                folder = self.staging / str(len(shares))
                defined = layout.counts is not None
                shares.append(BagShare(path, layout.identity, blocks, defined, folder, compressed))
        round_bytes = ROUND_BYTES_PER_CORE * cores
        for group in groups_of(shares, lambda it: sum(b.size for b in it.blocks), round_bytes):
            yield list(group)

    def divide(self, shares: list[BagShare]) -> list[tuple[BagShare, DividedShare]]:
        """Stage the messages of the blocks that are not finished."""
        context = self.spark.sparkContext
        finished = context.broadcast(self.ledger.finished())
        planned = context.broadcast(self.ledger.planned())
        # A file that has to be copied is read by one task.
        runs = groupby(shares, lambda s: s.path if self.layouts[s.path].copied else s.folder)
        groups = [list(each) for _, each in runs]
        tasks = context.parallelize(groups, len(groups))
        with described(self.spark, "divide"):
            reports = chain(*tasks.map(partial(divide_all, finished, planned)).collect())
        finished.destroy()
        planned.destroy()
        divided = list(zip(shares, reports, strict=True))
        for share, report in divided:
            self.layouts[share.path].definitions.update(report.definitions)
            if self._live is not None:
                self.contents.setdefault(share.path, {}).update(report.contents)
        return divided

    def find_undone(self, reports: list[tuple[BagShare, DividedShare]]) -> dict[str, Undone]:
        """Return `BlockPresence.undone` for each table, and report the rows that stay out."""
        tables: dict[str, dict[str, Expected]] = defaultdict(dict)
        owners: dict[str, Location] = {}
        for share, report in reports:
            for (number, digest), expected in report.planned.items():
                if owners.setdefault(digest, share.path) == share.path:
                    channel = self.layouts[share.path].definitions.channel(number)
                    blocks = tables[table_of(channel.topic)]
                    blocks[digest] = expected.plus(blocks[digest]) if digest in blocks else expected
        checks = [
            self.ledger.check_rows(table, blocks, self.staging, retry=self.retry)
            for table, blocks in tables.items()
        ]
        undone = {}
        for table, found in zip(tables, run_together(self.spark, checks), strict=True):
            undone[table] = found.undone
            if found.undone and not self.retry and not (self._live and self._live.has_live_rows):
                _LOG.warning("table %s has lost messages of these files; loading them again", table)
            # The messages that the bridge had recorded are missing on purpose.
            deleted = 0 if self._live and self._live.has_live_rows else found.deleted
            for count, how in ((found.erased, "erased"), (deleted, "deleted")):
                if count:
                    _LOG.warning(
                        "%d messages of these files were %s from table %s, and stay out. To load "
                        "them again, ingest into another lake or delete the table's folder",
                        *(count, how, table),
                    )
        return undone

    def land(self, shares: list[BagShare]) -> None:
        reports = self.divide(shares)
        self.check_robots()
        if any((undone := self.find_undone(reports)).values()):
            reports = self.divide(shares)
        tables = self.by_table(reports)
        cuts = {
            layout.identity: layout.cut_at
            for layout in self.layouts.values()
            if layout.identity and layout.cut_at is not None
        }
        plans: dict[str, dict[str, set[str]]] = defaultdict(dict)
        for table, application, digests in self.ledger.commits(tables, cuts):
            plans[table][application] = digests
        works = [
            self.land_table(table, own, tables[table], undone.get(table, {}))
            for table, own in plans.items()
        ]
        with described(self.spark, f"{len(works)} tables"):
            run_together(self.spark, works)

    def land_table(
        self,
        table: str,
        plans: dict[str, set[str]],
        blocks: dict[str, list[_Found]],
        undone: Undone,
    ) -> Steps[None]:
        """Make a table's commits one after another, given the digests of each application id."""
        extra = FILE_COLUMNS if self.robot is None else (*FILE_COLUMNS, *NAME_COLUMNS)
        for application, digests in plans.items():
            found = [
                each._replace(piece=each.piece._replace(present=undone.get(key, ())))
                for key, listed in blocks.items()
                if key in digests
                for each in listed
            ]
            parts = _parts(found, self.spark.sparkContext.defaultParallelism)
            landing = Landing(self.spark, self.lake, table, self.sources.for_table())
            landing.sources.add_logged({each.schema for each in found})
            verify = partial(self.ledger.check_fence, table)
            reduce = partial(self._live.without_live, table, parts) if self._live else None
            try:
                self.check_settled(table, digests)
                rows, dead = yield from appending(
                    landing, parts, application, extra, verify, reduce
                )
            except PipelineError as error:  # the plan stays open, so the next run repeats it
                self.refused[table] = f"table {table} did not take its messages: {error}"
                continue
            self.rows[table] += rows
            if raw := rows and sum(each.messages for each in found if each.schema == RAW):
                self.raw[table] += raw
            if dead:
                self.rows[table + SUFFIX] += dead
                _LOG.warning(
                    "%d messages are undecodable; see table %s. With their definitions in --types, "
                    "--retry-dead-letters decodes them again",
                    *(dead, table + SUFFIX),
                )

    def check_settled(self, table: str, digests: set[str]) -> None:
        for path, blocks in self.contents.items():
            assert self._live is not None
            topics = self.topics_of(path)
            own = {number for number, topic in topics.items() if table_of(topic) == table}
            for (number, digest), each in blocks.items():
                if number in own and digest in digests:
                    self._live.check_settled(topics[number], each.first_ns, each.last_ns)

    def topics_of(self, path: Location) -> dict[int, str]:
        definitions = self.layouts[path].definitions
        numbers = {*definitions.channels, *self.read[path]}
        return {number: definitions.channel(number).topic for number in numbers}

    def robots_of(self, path: Location) -> set[str]:
        """Return the robots whose prefix `record --robot` has removed from a file's topics."""
        definitions = self.layouts[path].definitions
        channels = map(definitions.channel, definitions.channels)
        return {each.metadata[ROBOT] for each in channels if ROBOT in each.metadata}

    def check_robots(self) -> None:
        """Refuse to mix the equally named topics of different robots."""
        robot = self.robot
        for path in self.layouts:
            for saved in self.robots_of(path):
                robot = robot or saved
                if saved != robot:
                    raise OptionError(
                        f"{path} has the topics of {saved!r}, which would be mixed with those of "
                        f"{robot!r}; ingest it separately, with --robot {saved}"
                    )

    def record_coverage(self) -> None:
        """Store the topics and times that each intact file covers, so that it can close gaps.

        A corrupt file closes no gap, because nothing shows the times that it lacks.
        """
        works = []
        for path, contents in self.contents.items():
            assert self._live is not None
            layout = self.layouts[path]
            topics = self.topics_of(path)
            if reconcile(str(path), layout, self.read[path], self.skipped[path]):
                continue
            tables = {topic: table_of(topic) for topic in topics.values()}
            blocks: dict[str, dict[str, Expected]] = defaultdict(dict)
            for (number, digest), each in contents.items():
                own = blocks[tables[topics[number]]]
                own[digest] = each.plus(own[digest]) if digest in own else each
            is_bridged = bool(self.robots_of(path))
            work = self._live.record(
                layout.identity, tables, blocks, self.refused, is_bridged=is_bridged
            )
            works.append(work)
        run_together(self.spark, works)

    def problems(self) -> list[str]:
        """Compare what was read with what each file and each `metadata.yaml` announces."""
        problems: list[str] = []
        topics: dict[Location, dict[str, Counter[str]]] = defaultdict(dict)
        for path, layout in self.layouts.items():
            skipped = list(dict.fromkeys(self.skipped[path]))
            problems += reconcile(str(path), layout, self.read[path], skipped)
            topics[path.parent][path.name] = by_topic(layout, self.read[path])
        for location, (manifest, whole) in self.folders.items():
            problems += manifest.reconcile(topics[location], whole)
        return [*problems, *self.refused.values()]

    def by_table(
        self, reports: list[tuple[BagShare, DividedShare]]
    ) -> dict[str, dict[str, list[_Found]]]:
        """Return table → block digest → messages. Of a copied block, only the first counts."""
        for share, report in reports:
            self.skipped[share.path] += report.damage
            self.read[share.path] += report.counts
        tables: dict[str, dict[str, list[_Found]]] = defaultdict(lambda: defaultdict(list))
        owners: dict[str, Location] = {}
        for share, report in reports:
            for number, blocks in report.channels.items():
                channel = self.layouts[share.path].definitions.channel(number)
                staged = share.folder / f"{number}.arrow"
                piece = BagPiece(
                    staged,
                    blocks=(),
                    path=str(share.path),
                    identity=share.identity,
                    topic=channel.topic,
                    schema_header=b"",
                )
                schema = self.schema_for(piece._replace(blocks=tuple(blocks)), channel.schema)
                piece = piece._replace(
                    schema_header=reference(schema), robot=self.robot, type_hash=channel.type_hash
                )
                for offset, (messages, size) in blocks.items():
                    digest = report.digests[offset]
                    if owners.setdefault(digest, share.path) == share.path:
                        found = _Found(piece._replace(blocks=(offset,)), schema, messages, size)
                        tables[table_of(channel.topic)][digest].append(found)
        return tables

    def schema_for(self, piece: BagPiece, schema: Schema | None) -> Schema:
        """Return the schema of a piece's messages, or `RAW` if they cannot be decoded."""
        if (piece.topic, schema) in self.undecodable:
            return RAW
        try:
            if schema is None or schema.encoding == "npy":
                raise SchemaError("it has no schema that defines fields")
            usable = self.completed(piece, schema) if schema.encoding == "cdr" else schema
            reader_of(usable)
        except SchemaError as error:
            _LOG.warning("topic %r is stored undecoded, in column _raw: %s", piece.topic, error)
            self.undecodable.add((piece.topic, schema))
            return RAW
        return usable

    def completed(self, piece: BagPiece, schema: Schema) -> Schema:
        """Return the bag's own schema if it is usable, or else a fitting one of the known types.

        Bags from before ROS 2 Iron have no definitions in SQLite.
        """
        try:
            schema.decoder()
        except SchemaError as unusable:
            try:
                return self.types.fitting(schema.name, _payloads(piece))
            except SchemaError as unknown:
                reason = unusable if schema.definition else f"{unknown} (--types)"
                raise SchemaError(str(reason)) from None
        return schema


def _payloads(piece: BagPiece) -> Iterator[bytes]:
    for batch in StagedPieces((piece,)).records():
        for value in batch["value"]:
            yield value.as_py()


def _parts(found: list[_Found], cores: int) -> list[StagedPieces]:
    """Group messages into tasks, each of which writes one file."""
    blocks: dict[BagPiece, list[int]] = defaultdict(list)
    sizes: Counter[BagPiece] = Counter()
    for each in found:
        piece = each.piece._replace(blocks=())
        blocks[piece] += each.piece.blocks
        sizes[piece] += each.size + _ROW_BYTES * each.messages
    task_bytes = min(max(sizes.total() // cores, TASK_BYTES_MIN), 8 * TASK_BYTES_MAX)
    parts = []
    for group in groups_of(sizes, sizes.__getitem__, task_bytes):
        pieces = tuple(piece._replace(blocks=tuple(blocks[piece])) for piece in group)
        parts.append(StagedPieces(pieces, sum(sizes[piece] for piece in group)))
    return parts
