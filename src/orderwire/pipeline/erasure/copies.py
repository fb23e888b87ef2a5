"""Erases a device from the files that an ingest keeps outside a table's rows and Delta log."""

import re
from collections.abc import Collection, Iterable
from typing import Any, TypeVar

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from orderwire.base.tabular.locations import Location, files_under, put, remove_folder
from orderwire.pipeline.decoding.formats.sparkplug import store
from orderwire.pipeline.erasure.device import Device, Keys
from orderwire.pipeline.erasure.history import overwrite, read_whole
from orderwire.pipeline.ingestion.typed.debezium import mirror
from orderwire.pipeline.journal import fleet_layout, fleet_migration
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.journal.key_order import KEYS
from orderwire.pipeline.journal.records import RECORDS, CommitRecords, decode_record
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.names import topic_name

_OWN_APPLICATION = re.compile(r"ingest\.(?:json|raw)\.(.+)")
"""Up to 0.4.0, application ids and their folders were named after a topic."""
_HOMES = ("data", KEYS, RECORDS)
_T = TypeVar("_T")


def erase_copies(journal: CommitJournal, device: Device, keys: Keys) -> None:
    """Erase the device from the key index, a mirror's saved rows and the Sparkplug births."""
    root = journal.lake.path(journal.table)
    topics = {
        root / file: topic
        for topic, state in journal.topics.items()
        if state.typed and state.typed.keys
        for file in state.typed.keys.files
    }
    for file in files_under(root / KEYS):
        topic = topics.get(file) or _topic_of(file.parent.parent.name)
        if not topic:  # it is superseded or was never committed
            file.unlink()
        elif (kept := _without_device(read_whole(file), topic, device, keys)) is not None:
            # Saved rows are not stored under their current keys, so they all go.
            remove_folder(root / mirror.FOLDER / topic)
            overwrite(file, kept)
    earlier = map(_topic_of, applications_of(root, device))
    _erase_births(root, device, [*journal.topics, *earlier])


def _without_device(entries: pa.Table, topic: str, device: Device, keys: Keys) -> pa.Table | None:
    """Return the entries of a key index file without the device; None if none is the device's."""
    decoded = pc.replace_substring_regex(entries["identity"], "^[^{]+", "").cast(pa.string())
    columns = {"_topic": pa.repeat(topic, len(entries)), "_key": entries["key"]}
    found = device.rows(pa.table(columns | {"_key_json": decoded}), keys)
    if not found.any():
        return None
    if "causes" not in entries.schema.names or device.has_topic(topic):
        return entries.filter(~found)
    for name in ("key", "identity"):  # a recent record may be the cause of another key's
        blank = pc.if_else(found, None, entries[name])
        entries = entries.set_column(entries.schema.get_field_index(name), name, blank)
    return entries


def _erase_births(root: Location, device: Device, topics: Iterable[str]) -> None:
    own = {store.history_file(root, topic_name(t) or t) for t in topics if device.has_topic(t)}
    for file in (root / store.FOLDER).glob("*.json"):
        if file in own:
            file.unlink()
            continue
        content: dict[str, Any] = msgspec.json.decode(file.read_bytes())
        if any(map(device.has_topic, content.get("topics", ()))):
            content["topics"] = _others(content["topics"], device)
            put(file, msgspec.json.encode(content), sync=True)


def applications_of(root: Location, device: Device) -> set[str]:
    """Return a table's application ids that are named after the device's topics."""
    names = {folder.name for home in _HOMES for folder in (root / home).glob("*")}
    return {name for name in names if (topic := _topic_of(name)) and device.has_topic(topic)}


def drop_earlier_accounts(lake: Lake, name: str) -> None:
    """Remove the account from the superseded commit records that a vacuum keeps for their gaps."""
    records = CommitRecords(lake, name)
    for file in records.folder.glob("*.json"):
        record = decode_record(file.read_bytes(), str(file))
        if record.account and record.skipped and record.batch != records.newest():
            put(file, msgspec.json.encode(replace(record, account=None)) + b"\n", sync=True)


def forget_in_table(lake: Lake, name: str, device: Device, applications: Collection[str]) -> None:
    """Remove the device's topics from the commit records that a vacuum has kept."""
    for file in CommitRecords(lake, name).folder.glob("*.json"):
        record = decode_record(file.read_bytes(), str(file))
        kept = replace(
            record,
            topics=_others(record.topics, device),
            skipped=tuple(each for each in record.skipped if not device.has_topic(each.topic)),
            retried=tuple(each for each in record.retried if not device.has_topic(each)),
        )
        if kept != record:
            put(file, msgspec.json.encode(kept) + b"\n", sync=True)
    for home in _HOMES:
        for application in applications:
            remove_folder(lake.path(name) / home / application)


def forget_in_lake(lake: Lake, device: Device) -> None:
    """Remove the device's topics from the names of locks, and from a fleet's ledger of 0.4.0."""
    for lock in (lake.root / "_locks").glob("raw.*"):
        if device.has_topic(lock.name.removeprefix("raw.")):
            if lock.is_dir():
                remove_folder(lock)
            else:
                lock.unlink()
    home = lake.root / fleet_layout.FOLDER
    if ledger := fleet_migration.read_ledger(home):
        ledger.topic_ids = _others(ledger.topic_ids, device)
        ledger.positions = _others(ledger.positions, device)
        ledger.skipped = [each for each in ledger.skipped if not device.has_topic(each.topic)]
        put(home / fleet_migration.FILE, msgspec.json.encode(ledger) + b"\n", sync=True)


def _topic_of(application: str) -> str:
    found = _OWN_APPLICATION.fullmatch(application)
    return found[1] if found else ""


def _others(by_topic: dict[str, _T], device: Device) -> dict[str, _T]:
    return {topic: value for topic, value in by_topic.items() if not device.has_topic(topic)}
