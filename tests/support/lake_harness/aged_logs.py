"""Give a table the history that months of batches and maintenance would leave.

A real ingest has written its rows. They are divided into the files of each day, and the table's
last batch is copied for every batch that Delta's default retention would still show: 30 days of
commits, and 7 days of replaced files, tombstones and commit records. Nothing reads a replaced
file, so those are empty. The product's own code selects and encodes the checkpoints.
"""

import os
import shutil
import time
import uuid
from pathlib import Path
from unittest.mock import patch

import msgspec
import numpy as np
from deltalake import DeltaTable
from msgspec.structs import replace

from orderwire.pipeline.journal import records
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.maintenance.compaction import TIER_FILES_MAX
from orderwire.pipeline.sequences.segments import Segments
from orderwire.pipeline.storage import checkpoints, delta_log, retention, statistics
from orderwire.pipeline.storage.lake import CHECKPOINT_COMMITS
from orderwire.pipeline.storage.log_segment import temporary_table
from orderwire.pipeline.storage.parts import PartWriter

DAY_S = 86_400


def _lines(actions):
    return msgspec.json.Encoder().encode_lines(actions)


def _store(path, content, time_s):
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
    except FileNotFoundError:
        Path(path).parent.mkdir(parents=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    os.write(descriptor, content)
    os.utime(descriptor, (time_s, time_s))
    os.close(descriptor)


class History:
    """The history of one table. Its last day ends at `end_s`."""

    def __init__(self, lake, name, *, days, batches_per_day, files_per_day, end_s):
        self.days, self.batches_per_day, self.end_s = days, batches_per_day, end_s
        self.root, table = lake.path(name), lake.existing(name)
        self.kept = retention.retention_of(table)
        journal = CommitJournal(lake, name)
        self.record = replace(journal.last, complete=True, topics=journal.topics)
        self.has_record_files = journal.records.file(self.record.batch).exists()
        self.definition = {}
        for version in range(table.version() + 1):
            actions = delta_log.read_commit(self.root, version)
            if records.batch_in(delta_log.commit_info(actions)) is not None:
                self.model = {kind: body for each in actions for kind, body in each.items()}
            for action in actions:
                self.definition |= {k: action[k] for k in ("protocol", "metaData") if k in action}
        self.definition["metaData"]["configuration"][retention.MAINTAINED] = "custom"
        rows = lake.read_arrow(name)
        for folder in (delta_log.LOG, "data", records.RECORDS):
            shutil.rmtree(self.root / folder, ignore_errors=True)
        for file in self.root.glob("*.parquet"):
            file.unlink()
        self.daily = self._daily_files(rows, statistics.listed_columns(table), files_per_day)
        self.live, self.tombstones, self.batch = {}, [], 0

    def write(self):
        """Store the history, and return the last commit record."""
        steps = list(self._steps_of_a_day())
        first_day = max(0, self.days - int(self.kept.log_seconds // DAY_S) - 1)
        self.version = first_day * len(steps)
        self.checkpoints = self._retained_checkpoints(self.version, self.days * len(steps))
        self.first_version = self.checkpoints[0] if first_day else 0
        if not first_day:
            _store(delta_log.log_file(self.root, 0), _lines(self._defined()), self._start_s(0))
        self.live = {add["path"]: add for day in self.daily[:first_day] for add in day}
        for day in range(first_day, self.days):
            self.small = []
            for number, step in steps:
                self.batch = self.record.batch + day * self.batches_per_day + number
                self.now_s = self._start_s(day) + number * DAY_S / self.batches_per_day
                step(day)
        return self._renumbered()

    def _start_s(self, day):
        return self.end_s - (self.days - day) * DAY_S

    def _daily_files(self, rows, columns, files_per_day):
        if not len(rows):
            return []
        rows = rows.sort_by("_timestamp_ms")
        ends_s = np.linspace(self._start_s(0), self.end_s, self.days * files_per_day + 1)[1:]
        ends = np.searchsorted(rows["_timestamp_ms"].to_numpy(), 1_000 * ends_s)
        ends[-1] = len(rows)
        adds = []
        for start, end, time_s in zip([0, *ends], ends, ends_s, strict=False):
            writer = PartWriter(self.root)
            writer.write(rows[start:end])
            (name,) = writer.close()
            os.utime(self.root / name, (time_s, time_s))
            action = statistics.add_action(self.root, self.root / name, columns)
            # Real files are this many only if they are too large to merge.
            size = action.size if files_per_day == 1 else 100 << 20
            own = {"path": name, "size": size, "stats": action.stats, "dataChange": False}
            if size != action.size:
                _pad(self.root / name, size)
            adds.append(self.model["add"] | own | {"modificationTime": int(1_000 * time_s)})
        return [adds[at : at + files_per_day] for at in range(0, len(adds), files_per_day)]

    def _steps_of_a_day(self):
        small = 0
        for number in range(1, self.batches_per_day + 1):
            yield number, self._append
            small += 1
            if self.daily and small == TIER_FILES_MAX:
                yield number, self._merge
                small = 1
        if self.daily:
            yield self.batches_per_day, self._merge_day

    def _retained_checkpoints(self, after, last):
        written = [v for v in range(after + 1, last + 1) if (v + 1) % CHECKPOINT_COMMITS == 0]
        with patch.object(Path, "exists", lambda _: True):  # the commits are yet to be written
            removed = {int(file.name[:20]) for file in retention._superseded(self.root, written)}
        return [version for version in written if version not in removed]

    @property
    def _is_recent(self):
        return self.now_s > self.end_s - self.kept.seconds

    def _renumbered(self):
        record = replace(self.record, batch=self.batch, previous=self.batch - 1)
        record = replace(record, read_version=self.version - 1)
        later = self.batch - self.record.batch
        if record.fleet_batch is not None:
            record = replace(record, fleet_batch=record.fleet_batch + later)
        if record.fleet:
            tables = {name: held + later for name, held in record.fleet.tables.items()}
            record = replace(record, fleet=replace(record.fleet, tables=tables))
        return record

    def _with_own_segment(self, record):
        """If the real batch has written a file of the account, so does each copy."""
        files = record.account.files if record.account else ()
        if not files or not files[-1][0].startswith(f"{self.record.batch}."):
            return record
        folder, name = Segments(self.root).folder, f"{self.batch}.{uuid.uuid4().hex}"
        _store(folder / name, (folder / files[-1][0]).read_bytes(), self.now_s)
        account = replace(record.account, files=(*files[:-1], (name, files[-1][1])))
        return replace(record, account=account)

    def _append(self, _day):
        record = self._renumbered()
        if self.has_record_files and self._is_recent:
            record = self._with_own_segment(record)
            file = f"{self.root}/{records.RECORDS}/{records.APPLICATION}/{self.batch}.json"
            _store(file, msgspec.json.encode(record), self.now_s)
        ours = {"application": records.APPLICATION, **records.commit_metadata(record)}
        added = []
        if self.daily:
            path = self.model["add"]["path"].replace(f"/{self.record.batch}", f"/{self.batch}", 1)
            added.append(self._small_file(f"{path.rpartition('-')[0]}-{uuid.uuid4().hex}.parquet"))
        info = self.model["commitInfo"] | {delta_log.COMMIT_KEY: ours}
        self._commit(info, added, [], self._transaction())

    def _merge(self, _day):
        removed, self.small = self.small, []
        merged = self._small_file(f"part-{uuid.uuid4().hex}.parquet") | {"dataChange": False}
        self._commit({"operation": "OPTIMIZE"}, [merged], removed)

    def _merge_day(self, day):
        self._commit({"operation": "OPTIMIZE"}, self.daily[day], self.small)

    def _small_file(self, path):
        self.small.append(path)
        if self._is_recent:
            _store(f"{self.root}/{path}", b"", self.now_s)
        return self.model["add"] | {"path": path, "modificationTime": int(1_000 * self.now_s)}

    def _transaction(self):
        return {"txn": self.model["txn"] | {"version": self.batch}}

    def _defined(self):
        return [{kind: body} for kind, body in self.definition.items()]

    def _commit(self, info, added, removed, *others):
        self.version += 1
        now_ms = int(1_000 * self.now_s)
        actions = [{"commitInfo": info | {"timestamp": now_ms}}, *others]
        for path in removed:
            file = {"path": path, "partitionValues": {}, "size": self.live.pop(path)["size"]}
            file |= {"dataChange": False, "deletionTimestamp": now_ms, "extendedFileMetadata": True}
            actions.append({"remove": file})
            if self._is_recent:
                self.tombstones.append({"remove": file})
        for add in added:
            self.live[add["path"]] = add
            actions.append({"add": add})
        if self.version >= self.first_version:
            file = f"{self.root}/{delta_log.LOG}/{self.version:020}.json"
            _store(file, _lines(actions), self.now_s)
        if self.version in self.checkpoints:
            self._checkpoint()

    def _checkpoint(self):
        state = [*self._defined(), self._transaction(), *self.tombstones]
        state += ({"add": add} for add in self.live.values())
        with temporary_table() as folder:
            _store(delta_log.log_file(folder, 0), _lines(state), time.time())
            DeltaTable(folder).create_checkpoint()
            content = delta_log.log_file(folder, 0, delta_log.CHECKPOINT).read_bytes()
        checkpoints.publish(self.root, self.version, content)


def _pad(file, size):
    """Enlarge a Parquet file by a hole before its footer."""
    content = file.read_bytes()
    footer = content[-8 - int.from_bytes(content[-8:-4], "little") :]
    modified = file.stat().st_mtime
    with file.open("r+b") as opened:
        opened.seek(size - len(footer))
        opened.write(footer)
    os.utime(file, (modified, modified))
