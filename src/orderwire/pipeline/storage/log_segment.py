"""The part of a Delta log that defines one version: an intact checkpoint and the later commits.

deltalake lists the whole log whenever it opens a local table, fails at a corrupt checkpoint, and
gives its files their names before they are durable. From an object store, it downloads each commit
several times. It therefore works on a temporary copy of a segment. The copy does not grow with the
log, and no reader sees what deltalake writes into it.
"""

import os
import re
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

import msgspec
from deltalake.exceptions import TableNotFoundError

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage.concurrency import FILES_AT_ONCE, concurrently
from orderwire.pipeline.storage.delta_log import (
    CHECKPOINT,
    HINT,
    LOG,
    CorruptCheckpointError,
    checkpoint_actions,
    commit_content,
    log_file,
    log_names,
    sidecar_name,
)
from orderwire.pipeline.storage.objects import Tag, read_file, tags_under

PROBED_VERSIONS = 200
"""The log ends where this many versions are absent. That is two intervals between checkpoints."""
_COMMIT_NAME = re.compile(r"\d{20}\.json")
_CHECKPOINT_NAME = re.compile(
    r"(?P<version>\d{20})\.checkpoint"
    r"(\.\d{10}\.(?P<parts>\d{10})|\.(?P<id>[-0-9a-f]{36}))?\.(parquet|json)"
)
_Names = Mapping[str, Tag | None]
"""The files of a log. Only objects have a tag."""


class CheckpointHint(msgspec.Struct, omit_defaults=True):
    """The content of `_last_checkpoint`."""

    version: int
    size: int
    """The number of actions."""
    parts: int | None = None


class _Transaction(msgspec.Struct, rename="camel"):
    app_id: str
    version: int


class _Action(msgspec.Struct):
    txn: _Transaction | None = None


_ACTIONS = msgspec.json.Decoder(_Action)


@dataclass(frozen=True)
class DeltaCheckpoint:
    """An intact checkpoint."""

    version: int
    contents: Mapping[str, bytes]
    """By path below the log's folder."""
    transactions: Mapping[str, int]


_NO_CHECKPOINT = DeltaCheckpoint(version=-1, contents={}, transactions={})


@dataclass(frozen=True)
class LogSegment:
    """A checkpoint and the later commits up to one version.

    Its methods raise LakeError if one of its commits is missing or corrupt.
    """

    root: Location
    version: int
    checkpoint: DeltaCheckpoint
    corrupt: tuple[str, ...]
    """The names of the files that were bypassed. Other programs may fail at them."""
    tags: Mapping[int, Tag]
    """In an object store, those of its commits, as listed before any of them was read."""

    def transactions(self) -> dict[str, int]:
        """Return the last batch of each application."""
        batches = dict(self.checkpoint.transactions)
        for _, _, actions in self._commits():
            batches |= {each.txn.app_id: each.txn.version for each in actions if each.txn}
        return batches

    @contextmanager
    def copied(self, data_files: Iterable[str] = ()) -> Iterator[Path]:
        """Yield a temporary table with this log, and with links to these local data files."""
        with temporary_table() as table:
            log = table / LOG
            (log / "_sidecars").mkdir(parents=True)
            for name, content in self.checkpoint.contents.items():
                (log / name).write_bytes(content)
            for version, content, _ in self._commits():
                (log / f"{version:020}.json").write_bytes(content)
            for file in data_files:
                if file.startswith(f"{self.root}/"):
                    link = table / file.removeprefix(f"{self.root}/")
                    link.parent.mkdir(parents=True, exist_ok=True)
                    link.symlink_to(file)
            yield table

    def last_commit(self) -> bytes | None:
        """Return the content of this version's commit. A checkpoint can exist without it."""
        return self._contents.get(self.version) or commit_content(self.root, self.version)

    @cached_property
    def _contents(self) -> dict[int, bytes | None]:
        versions = range(self.checkpoint.version + 1, self.version + 1)
        if versions and self.tags and versions[0] not in self.tags:  # the others are of no use
            return {versions[0]: None}
        read = partial(commit_content, self.root)
        contents = concurrently(self.root, read, versions, FILES_AT_ONCE)
        return dict(zip(versions, contents, strict=True))

    def _commits(self) -> Iterator[tuple[int, bytes, list[_Action]]]:
        for version, content in self._contents.items():
            if content is None:
                raise self._incomplete(version, "is missing or has expired")
            try:
                actions = _ACTIONS.decode_lines(content)
            except UNREADABLE:
                actions = []
            if not actions:
                raise self._incomplete(version, "is empty or corrupt")
            yield version, content, actions

    def _incomplete(self, version: int, problem: str) -> LakeError:
        file = log_file(self.root, version)
        cause = f"{LOG}/{file.name} {problem}"
        if self.corrupt:
            cause += f", and {', '.join(self.corrupt)} cannot be used instead"
        remedy = "Restore the table from a backup"
        if file.exists() and not log_file(self.root, version + 1).exists():
            remedy += ", or remove that file if a power failure interrupted this last commit"
        return LakeError(f"{self.root}: version {self.version} cannot be opened: {cause}. {remedy}")


@contextmanager
def temporary_table() -> Iterator[Path]:
    """Yield an empty private folder."""
    with tempfile.TemporaryDirectory(prefix="orderwire-table-") as folder:
        yield Path(folder)


def find_segment(
    root: Location, version: int | None = None, *, thorough: bool = False
) -> LogSegment:
    """Return the segment of a version, by default the newest. See `read_checkpoint`.

    Raises TableNotFoundError, and LakeError for a version that the table never had.
    """
    hint = read_hint(root)
    if hint and not thorough:
        names = _names_since(root, hint.version)
        if f"{hint.version:020}.json" in names:
            segment = _among(root, names, hint, version, thorough)
            if segment.checkpoint.contents and not segment.corrupt:
                return segment
    names = dict.fromkeys(log_names(root)) if isinstance(root, Path) else tags_under(root / LOG)
    return _among(root, names, hint, version, thorough)


def read_hint(root: Location) -> CheckpointHint | None:
    """Return `_last_checkpoint`; None if it is missing or corrupt."""
    try:
        return msgspec.json.decode(read_file(root / LOG / HINT), type=CheckpointHint)
    except (FileNotFoundError, NotADirectoryError, *UNREADABLE):
        return None


def checkpoints_among(names: Iterable[str]) -> list[tuple[int, list[str]]]:
    """Return the version and the files of each checkpoint that has all its parts, newest first."""
    groups = defaultdict(list)
    for found in filter(None, map(_CHECKPOINT_NAME.fullmatch, names)):
        groups[int(found["version"]), int(found["parts"] or 1), found["id"]].append(found[0])
    complete = [(version, own) for (version, parts, _), own in groups.items() if len(own) == parts]
    return sorted(complete, reverse=True)


def read_checkpoint(
    root: Location, version: int, names: Sequence[str], *, thorough: bool
) -> DeltaCheckpoint | None:
    """Return the checkpoint in these files; None if one of them is missing or corrupt.

    What a power cut leaves is always detected. With `thorough`, every column is decoded.
    """
    contents: dict[str, bytes] = {}
    transactions: dict[str, int] = {}
    waiting = list(names)
    columns = ["txn.appId", "txn.version", "sidecar.path"]
    while waiting:
        name = waiting.pop()
        try:
            contents[name] = read_file(root / LOG / name)
            actions = checkpoint_actions(name, contents[name], columns, thorough=thorough)
        except (FileNotFoundError, CorruptCheckpointError):
            return None
        transactions |= {each["appId"]: each["version"] for each in actions["txn"]}
        waiting += set(map(sidecar_name, actions["sidecar"])) - contents.keys()
    return DeltaCheckpoint(version, contents, transactions)


def commit_tags(root: Location, first: int) -> dict[int, Tag]:
    """List the commits in an object store from a version on, with one request."""
    return _tags_among(_names_since(root, first))


def _tags_among(names: _Names) -> dict[int, Tag]:
    commits = ((name, tag) for name, tag in names.items() if _COMMIT_NAME.fullmatch(name))
    return {int(name[:20]): tag for name, tag in commits if tag is not None}


def _names_since(root: Location, first: int) -> _Names:
    """Find the commits and single-file checkpoints from a version on, without a full listing."""
    if not isinstance(root, Path):
        return tags_under(root / LOG, after=f"{first:020}")
    log = str(root / LOG)
    names: dict[str, Tag | None] = {}
    version = newest = first
    while version <= newest + PROBED_VERSIONS:
        for name in (f"{version:020}.json", f"{version:020}.{CHECKPOINT}"):
            if os.access(f"{log}/{name}", os.F_OK):
                names[name] = None
                newest = version
        version += 1
    return names


def _among(
    root: Location, names: _Names, hint: CheckpointHint | None, version: int | None, thorough: bool
) -> LogSegment:
    checkpoints = checkpoints_among(names)
    versions = [int(name[:20]) for name in names if _COMMIT_NAME.fullmatch(name)]
    # Even a checkpoint that is corrupt or lost proves that its version was committed.
    versions += [own for own, _ in checkpoints]
    if hint:
        versions.append(hint.version)
    if not versions:
        raise TableNotFoundError(f"{root} has no Delta log")
    newest = max(versions)
    if version is None:
        version = newest
    elif not 0 <= version <= newest:
        raise LakeError(f"{root}: version {version} cannot be opened: the newest is {newest}")
    if hint:
        stored = {(own, len(files)) for own, files in checkpoints}
        is_misleading = (hint.version, hint.parts or 1) not in stored
    else:
        is_misleading = HINT in names and read_hint(root) is None  # it may have just appeared
    corrupt = [HINT] if is_misleading else []
    start = _NO_CHECKPOINT
    for own, files in checkpoints:
        if own > version:
            continue
        if checkpoint := read_checkpoint(root, own, files, thorough=thorough):
            start = checkpoint
            break
        corrupt += [name for name in files if (root / LOG / name).exists()]
    tags = {own: tag for own, tag in _tags_among(names).items() if start.version <= own <= version}
    return LogSegment(root, version, start, tuple(corrupt), tags)
