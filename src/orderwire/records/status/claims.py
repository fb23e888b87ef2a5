"""Keeps the status records of and about enrolled sources to the names that their writers own."""

from collections.abc import Container

from msgspec.structs import replace

from orderwire.records.enrolled import FORBIDDEN_NAME, is_own, owner_of
from orderwire.records.status.records import Drop, Page, RunHeartbeat, RunIdentity, StatusRecord


def believed(record: StatusRecord, source: str | None, enrolled: Container[str]) -> StatusRecord:
    """Return a record of this source's status topic, or of the common one, as it may be used."""
    if isinstance(record, RunHeartbeat):
        if source is None and record.source in enrolled:
            return replace(record, source=f"{record.source} (unverified)")
        if source in enrolled and record.continuity.renamed_from:
            return replace(record, continuity=replace(record.continuity, renamed_from=()))
        return record
    if source is None or source not in enrolled:
        return record
    return _own_page(record, source)


def _own_page(page: Page, source: str) -> Page:
    """Turn each claim about another's topic into an uncounted gap of the source itself."""
    streams = []
    drops = []

    def refuse(start_ns: int, end_ns: int) -> None:
        drops.append(Drop(f"{source}/**", FORBIDDEN_NAME, start_ns, end_ns, count=None))

    for stream in page.streams:
        if is_own(source, stream.topic) and _may_use(source, stream.kafka_topic):
            streams.append(stream)
        else:
            refuse(stream.first_ns, stream.last_ns)
    for drop in page.drops:
        if not drop.topic or is_own(source, drop.topic):
            drops.append(drop)
        else:
            refuse(drop.start_ns, drop.end_ns)
    identity = None if page.identity is None else _own_identity(page.identity, source)
    kept = tuple(each for each in page.kept if is_own(source, each.topic))
    return replace(page, streams=tuple(streams), drops=tuple(drops), identity=identity, kept=kept)


def _own_identity(identity: RunIdentity, source: str) -> RunIdentity:
    patterns = (each if is_own(source, each) else f"{source}/**" for each in identity.patterns)
    kafka_topic = identity.kafka_topic if _may_use(source, identity.kafka_topic) else ""
    return replace(identity, patterns=tuple(dict.fromkeys(patterns)), kafka_topic=kafka_topic)


def _may_use(source: str, kafka_topic: str) -> bool:
    """Before it was enrolled, a source may have used any Kafka topic without an owner."""
    return owner_of(kafka_topic) in (None, source)
