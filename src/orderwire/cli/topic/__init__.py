"""`orderwire topic`: topics of any broker that speaks the Kafka protocol."""

import functools
import importlib
import math
import sys
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar

import click
import msgspec

from orderwire.base import NS_PER_MS, OrderwireError
from orderwire.base.sizes import size_text
from orderwire.broker.coordination.layout import REPLICAS_MAX
from orderwire.cli.options.address import address_option
from orderwire.cli.options.client_config import CLIENT_CONFIG
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.pairs import pairs
from orderwire.cli.options.paths import OVERWRITE, check_output
from orderwire.cli.options.times import TIME_HELP, time_option
from orderwire.cli.shell.decoding import DisplayDecoder
from orderwire.cli.shell.help import OWN, SectionedCommand
from orderwire.cli.shell.output import EXIT_FAILED, emit, emit_json, escape_controls, progress
from orderwire.cli.topic.retention import AGE_KEYS, warn_of_restore
from orderwire.kafka.clients.reader import WHOLE, KafkaReader, Key, key_of
from orderwire.pipeline.decoding.csv_header import with_csv_header
from orderwire.records.names import ALIASES_TOPIC, any_name, kafka_name
from orderwire.records.schema_topic import LogSchemas
from orderwire.records.schemas import json_text
from orderwire.records.shared_topics import SharedName
from orderwire.records.stopped_brokers import list_topics

if TYPE_CHECKING:
    from orderwire.cli.topic.losses import TopicLosses
    from orderwire.kafka.clients.groups import GroupClient

REQUEST_SECONDS = 15.0
"""How long an administrative request may take."""
_ATTEMPT_SECONDS = 4.0
"""How long a request that can be repeated waits for one broker."""
DELIVERY_SECONDS = 60.0
"""How long a written message may wait for its acknowledgement."""
READ_SECONDS = 30.0
"""How long `read` waits for the next message before it times out."""
_FOLLOW_WAIT_MS = 500
_REPAIR = "the broker's log names the lost offsets, and `orderwire log repair` skips them"
_BROKERS_DEFAULT = -1
"""Selects the brokers' default replication factor."""

C = TypeVar("C")
_topic_argument = click.argument("topic", callback=lambda _context, _argument, name: any_name(name))
T = TypeVar("T")
Wrapped = Callable[..., Any]


class Servers(msgspec.Struct, frozen=True):
    """The bootstrap servers, and the client settings for their listeners' TLS and SASL."""

    bootstrap: str
    more: dict[str, str]

    def client(self, kind: Callable[[dict[str, Any]], C], **settings: Any) -> C:
        """Create a librdkafka client. Raises click.UsageError."""
        from confluent_kafka import KafkaException

        ours: dict[str, Any] = {"bootstrap.servers": self.bootstrap, "log_level": 0}
        try:
            return kind(ours | self.more | settings)
        except KafkaException as error:
            raise click.UsageError(f"--client-config: {error.args[0].str()}") from None

    @contextmanager
    def groups(self) -> Iterator["GroupClient"]:
        """Yield a client for consumer groups, whose failures raise click.ClickException."""
        from orderwire.kafka.clients.connection import KafkaRequestError
        from orderwire.kafka.clients.groups import GroupClient

        _admin(self)  # librdkafka validates the settings
        settings = {"bootstrap.servers": self.bootstrap} | self.more
        try:
            with closing(GroupClient(settings, REQUEST_SECONDS)) as groups:
                yield groups
        except KafkaRequestError as error:
            raise click.ClickException(f"{self.bootstrap}: {error}") from None


def servers_options(function: Wrapped) -> Wrapped:
    """Add --address and --client-config, which the command receives as `servers`."""

    @functools.wraps(function)
    def wrapped(*arguments: Any, bootstrap: str, client_config: dict[str, str], **rest: Any) -> Any:
        return function(*arguments, servers=Servers(bootstrap, client_config), **rest)

    option = address_option("--bootstrap", default="127.0.0.1:9092")
    return option(CLIENT_CONFIG(wrapped))


def _api() -> Any:
    """Import confluent_kafka.admin, whose annotations name only half of what it exports."""
    return importlib.import_module("confluent_kafka.admin")


def _admin(servers: Servers) -> Any:
    return servers.client(_api().AdminClient)


def _results(
    admin: Any, request: Callable[[], Mapping[Any, "Future[T]"]], what: str
) -> dict[Any, T]:
    """Send an admin request, and repeat it while a broker restarts. Raises click.ClickException."""
    from confluent_kafka import KafkaException

    from orderwire.spool.upload.brokers import answered, repeated

    def attempt() -> dict[Any, T]:
        return {key: answered(it.result(REQUEST_SECONDS)) for key, it in request().items()}

    try:
        return repeated(admin, attempt, REQUEST_SECONDS)
    except KafkaException as error:
        raise click.ClickException(f"{what}: {error.args[0].str()}") from None
    except TimeoutError:
        raise click.ClickException(f"{what}: no response within {REQUEST_SECONDS} s") from None


def _topics(admin: Any, servers: Servers) -> Any:
    """List all topics, because a request for one by name may create it."""
    from confluent_kafka import KafkaException

    try:
        return list_topics(admin, REQUEST_SECONDS).topics
    except KafkaException as error:
        raise click.ClickException(f"{servers.bootstrap}: {error.args[0].str()}") from None


def _existing(servers: Servers, name: str) -> str:
    """Return the Kafka topic of a name that is valid as either kind, such as `joint_states`."""
    return name if kafka_name(name) == name else any_name(name, _topics(_admin(servers), servers))


def _topic(admin: Any, servers: Servers, topic: str) -> Any:
    found = _topics(admin, servers).get(topic)
    if found is None:
        raise click.ClickException(f"{servers.bootstrap} has no topic {topic!r}")
    return found


def _configs(admin: Any, topic: str) -> dict[str, str]:
    resource = _api().ConfigResource(_api().ResourceType.TOPIC, topic)
    request = functools.partial(
        admin.describe_configs, [resource], request_timeout=_ATTEMPT_SECONDS
    )
    configs: Any = _results(admin, request, topic)[resource]
    return {name: configs[name].value for name in sorted(configs)}


def _sizes(admin: Any, servers: Servers) -> dict[tuple[str, int], int]:
    """Return the bytes of each partition's largest replica, as far as the brokers report them."""
    from confluent_kafka import KafkaException

    from orderwire.server.console.direct_requests import log_sizes

    sizes: dict[tuple[str, int], int] = {}
    with suppress(KafkaException):
        for broker in list_topics(admin, REQUEST_SECONDS).brokers.values():
            try:
                found = log_sizes(servers.more, broker.host, broker.port)
            except (OrderwireError, OSError, ValueError) as error:
                progress(f"broker {broker.id} reports no sizes: {error}")
                continue
            for partition, size in found.items():
                sizes[partition] = max(size, sizes.get(partition, 0))
    return sizes


def _size_suffix(size: int | None) -> str:
    return "" if size is None else f", {size_text(size)}"


@click.group()
def command() -> None:
    """Create, list, describe, alter, write, read and delete topics, and delete old records.

    Example:  orderwire topic write chapters --file alice29.txt --message-bytes 100
    """


@command.command(
    epilog="Example:  orderwire topic create frames --partitions 3",
    cls=SectionedCommand,
    sections={OWN: "--partitions"},
)
@_topic_argument
@click.option(
    "--partitions",
    default=1,
    type=click.IntRange(1),
    help="Number of partitions.",
)
@click.option(
    "--replication",
    type=click.IntRange(1, REPLICAS_MAX),
    help="Replication factor. Default: the broker's default.",
)
@click.option(
    "--config",
    "configs",
    multiple=True,
    metavar="KEY=VALUE",
    help="Topic setting, such as retention.ms=60000. Repeatable.",
)
@servers_options
@json_option()
def create(
    topic: str,
    partitions: int,
    replication: int | None,
    configs: tuple[str, ...],
    servers: Servers,
    as_json: bool,
) -> None:
    """Create a topic."""
    settings = pairs(configs, "--config")
    copies = _BROKERS_DEFAULT if replication is None else replication
    new = _api().NewTopic(topic, partitions, copies, config=settings)
    admin = _admin(servers)
    _results(admin, lambda: admin.create_topics([new], operation_timeout=REQUEST_SECONDS), topic)
    warn_of_restore(admin, topic, settings, is_new=True)
    if as_json:
        emit_json({"topic": topic, "partitions": partitions})
    else:
        emit(f"{topic}: {partitions} partitions")


@command.command("list", epilog="Example:  orderwire topic list --sizes", cls=SectionedCommand)
@click.option(
    "--sizes",
    "with_sizes",
    is_flag=True,
    help="Show the disk space of one replica of each topic, and list the largest first.",
)
@servers_options
@json_option()
def list_(servers: Servers, as_json: bool, with_sizes: bool = False) -> None:
    """List all topics."""
    admin = _admin(servers)
    found = _topics(admin, servers)
    rows: list[dict[str, Any]] = [
        {"topic": name, "partitions": len(found[name].partitions)} for name in sorted(found)
    ]
    if with_sizes:
        totals: Counter[str] = Counter()
        for (name, _), size in _sizes(admin, servers).items():
            totals[name] += size
        rows = [row | {"bytes": totals.get(row["topic"])} for row in rows]
        rows.sort(key=lambda row: -totals[row["topic"]])
    if as_json:
        emit_json({"topics": rows})
        return
    for row in rows:
        emit(f"{row['topic']}: {row['partitions']} partitions{_size_suffix(row.get('bytes'))}")


@command.command(epilog="Example:  orderwire topic describe frames", cls=SectionedCommand)
@_topic_argument
@servers_options
@json_option()
def describe(topic: str, servers: Servers, as_json: bool) -> None:
    """Show a topic's partitions, offsets, sizes and configuration."""
    topic = _existing(servers, topic)
    spec = _api().OffsetSpec
    admin = _admin(servers)
    found = _topic(admin, servers, topic)
    indexes = sorted(found.partitions)
    starts = _offsets(admin, topic, indexes, spec.earliest())
    ends = _offsets(admin, topic, indexes, spec.latest())
    sizes = _sizes(admin, servers)
    rows = []
    for index in indexes:
        state = found.partitions[index]
        where = {"leader": state.leader, "replicas": state.replicas, "in_sync": state.isrs}
        held = {"start": starts[index], "end": ends[index], "bytes": sizes.get((topic, index))}
        rows.append({"partition": index, **where, **held})
    values = _configs(admin, topic)
    warn_of_restore(admin, topic, values)
    if as_json:
        emit_json({"topic": topic, "partitions": rows, "configs": values})
        return
    for row in rows:
        copies = ", ".join(map(str, row["replicas"]))
        in_sync = ", ".join(map(str, row["in_sync"]))
        emit(
            f"{topic}-{row['partition']}: leader {row['leader']}, replicas {copies} (ISR: "
            f"{in_sync}), offsets {row['start']} … {row['end']}{_size_suffix(row['bytes'])}"
        )
    for name, value in values.items():
        emit(f"  {name} = {value}")


@command.command(
    epilog="Example:  orderwire topic alter frames --config retention.bytes=10000000000",
    cls=SectionedCommand,
)
@_topic_argument
@click.option(
    "--config", "configs", multiple=True, metavar="KEY=VALUE", help="Setting to change. Repeatable."
)
@click.option(
    "--reset", multiple=True, metavar="KEY", help="Setting to return to its default. Repeatable."
)
@servers_options
@json_option()
def alter(
    topic: str, configs: tuple[str, ...], reset: tuple[str, ...], servers: Servers, as_json: bool
) -> None:
    """Change some of a topic's settings.

    A lower retention.bytes (per partition) or retention.ms deletes the oldest records within
    seconds, even if nothing has read them. After a restore or a move of the data directory,
    retention.ms counts from then, and deletes nothing in the first hour; use delete-records.
    """
    settings = pairs(configs, "--config")
    if not (settings or reset):
        raise click.UsageError("nothing to change; pass --config KEY=VALUE or --reset KEY")
    if both := sorted(settings.keys() & reset):
        raise click.UsageError(f"{both[0]} is in both --config and --reset; choose one")
    api = _api()
    admin = _admin(servers)
    topic = _existing(servers, topic)
    operations = api.AlterConfigOpType
    entries = [
        api.ConfigEntry(key, value, incremental_operation=operations.SET)
        for key, value in settings.items()
    ]
    entries += [
        api.ConfigEntry(key, "", incremental_operation=operations.DELETE) for key in {*reset}
    ]
    resource = api.ConfigResource(api.ResourceType.TOPIC, topic, incremental_configs=entries)
    _results(
        admin,
        lambda: admin.incremental_alter_configs([resource], request_timeout=_ATTEMPT_SECONDS),
        topic,
    )
    if AGE_KEYS.intersection([*settings, *reset]):
        current = {}
        with suppress(click.ClickException):  # the change has succeeded
            current = _configs(admin, topic)
        warn_of_restore(admin, topic, current | settings)  # this broker may not have them yet
    if as_json:
        emit_json({"topic": topic, "configs": settings, "reset": reset})
        return
    for key, value in (settings | dict.fromkeys(reset, "(default)")).items():
        emit(f"{topic}: {key} = {value}")


@command.command(
    "delete-records",
    epilog="Example:  orderwire topic delete-records frames --before 2026-03-01",
    cls=SectionedCommand,
)
@_topic_argument
@time_option(
    "--before", f"Delete up to the first record with this or a later timestamp. {TIME_HELP}"
)
@click.option(
    "--before-offset",
    type=click.IntRange(0, (1 << 63) - 1),
    help="Delete the records below this offset. With several partitions, it needs --partition.",
)
@click.option("--all", "everything", is_flag=True, help="Delete all records.")
@click.option("--partition", type=int, help="Delete from this partition only.")
@servers_options
@json_option()
def delete_records(
    topic: str,
    before_ns: int | None,
    before_offset: int | None,
    everything: bool,
    partition: int | None,
    servers: Servers,
    as_json: bool,
) -> None:
    """Delete a topic's oldest records, even if nothing has read them.

    The topic keeps its settings and its offsets. This also works on a full disk.
    """
    if (before_ns is not None) + (before_offset is not None) + everything != 1:
        raise click.UsageError("pass exactly one of --before, --before-offset and --all")
    from confluent_kafka import OFFSET_END, TopicPartition

    admin = _admin(servers)
    topic = _existing(servers, topic)
    indexes = sorted(_topic(admin, servers, topic).partitions)
    if partition is not None:
        if partition not in indexes:
            raise click.ClickException(f"{topic} has no partition {partition}")
        indexes = [partition]
    if before_offset is not None and len(indexes) > 1:
        raise click.UsageError(f"{topic} has {len(indexes)} partitions; pass --partition too")
    spec = _api().OffsetSpec
    starts = _offsets(admin, topic, indexes, spec.earliest())
    if before_ns is None:
        limits = dict.fromkeys(indexes, OFFSET_END if before_offset is None else before_offset)
    else:
        # The ends come first, so that a record that arrives meanwhile is not deleted.
        ends = _offsets(admin, topic, indexes, spec.latest())
        found = _offsets(admin, topic, indexes, spec.for_timestamp(before_ns // NS_PER_MS))
        limits = {index: ends[index] if found[index] < 0 else found[index] for index in indexes}
    asked = [TopicPartition(topic, index, limit) for index, limit in limits.items()]
    request = functools.partial(
        admin.delete_records,
        asked,
        operation_timeout=_ATTEMPT_SECONDS,
        request_timeout=_ATTEMPT_SECONDS + 1,
    )
    deleted: dict[Any, Any] = _results(admin, request, topic)
    rows = []
    for place, result in sorted(deleted.items(), key=lambda item: item[0].partition):
        index = place.partition
        start = result.low_watermark
        rows.append({"partition": index, "deleted": start - starts[index], "start": start})
        if not as_json:
            emit(f"{topic}-{index}: deleted {start - starts[index]} offsets; it starts at {start}")
    if as_json:
        emit_json({"topic": topic, "partitions": rows})


def _offsets(admin: Any, topic: str, indexes: list[int], spec: Any, **more: Any) -> dict[int, int]:
    from confluent_kafka import TopicPartition

    wanted = {TopicPartition(topic, index): spec for index in indexes}
    request = functools.partial(
        admin.list_offsets, wanted, request_timeout=_ATTEMPT_SECONDS, **more
    )
    found: dict[Any, Any] = _results(admin, request, topic)
    return {place.partition: result.offset for place, result in found.items()}


@command.command(epilog="Example:  orderwire topic delete frames", cls=SectionedCommand)
@_topic_argument
@servers_options
@json_option()
def delete(topic: str, servers: Servers, as_json: bool) -> None:
    """Delete a topic and all its messages."""
    admin = _admin(servers)
    topic = _existing(servers, topic)
    _results(admin, lambda: admin.delete_topics([topic], operation_timeout=REQUEST_SECONDS), topic)
    if as_json:
        emit_json({"deleted": topic})
    else:
        emit(f"{topic}: deleted")


@command.command(
    epilog="Example:  orderwire topic aliases --remove '** in robots'", cls=SectionedCommand
)
@click.option(
    "--remove",
    "removed",
    metavar="ALIAS",
    multiple=True,
    help="Remove this alias, as the list prints it. No message is deleted. Repeatable.",
)
@servers_options
@json_option()
def aliases(removed: tuple[str, ...], servers: Servers, as_json: bool) -> None:
    """List or remove the names that writers have registered for Kafka topics.

    An ingest's patterns find a shared Kafka topic by its aliases. A writer registers its alias
    again when it restarts, so correct a wrong prefix first.
    """
    found = _aliases(servers, _topics(_admin(servers), servers))
    if unknown := [name for name in removed if name not in found]:
        raise click.ClickException(
            f"{servers.bootstrap} has no alias {unknown[0]!r}; list them without --remove"
        )
    if removed:
        _remove_aliases(servers, removed)
    rows = [{"alias": name, "topic": found[name]} for name in sorted(found.keys() - set(removed))]
    if as_json:
        emit_json({"aliases": rows, "removed": removed})
    elif removed:
        for name in removed:
            emit(f"{name!r}: removed")
    else:
        for row in rows:
            emit(f"{row['alias']!r}: {escape_controls(row['topic'])}")


def _aliases(servers: Servers, existing: Container[str]) -> dict[str, str]:
    found = {}
    if ALIASES_TOPIC in existing:
        for message in _messages(servers, [(ALIASES_TOPIC, 0)], follow=False):
            name = (message.key() or b"").decode(errors="replace")
            found[name] = (message.value() or b"").decode(errors="replace")
    return {name: topic for name, topic in found.items() if topic}


def _remove_aliases(servers: Servers, names: tuple[str, ...]) -> None:
    """Remove aliases, by writing tombstones into the partition that writers use."""
    from confluent_kafka import Producer

    results: list[Any] = []
    producer = servers.client(Producer)
    for name in names:
        producer.produce(
            ALIASES_TOPIC,
            value=None,
            key=name,
            partition=0,
            callback=lambda error, _: results.append(error),
        )
    unsent = producer.flush(DELIVERY_SECONDS)
    failures = [error.str() for error in results if error is not None]
    if failures or unsent:
        reason = failures[0] if failures else f"no response within {DELIVERY_SECONDS} s"
        raise click.ClickException(f"cannot write to {ALIASES_TOPIC}: {reason}")


@command.command(
    epilog="Example:  orderwire topic write book --file alice29.txt", cls=SectionedCommand
)
@_topic_argument
@click.option(
    "--file",
    "source",
    type=click.File("rb"),
    default="-",
    show_default=False,
    help="Input file. Default: standard input.",
)
@click.option(
    "--message-bytes",
    type=click.IntRange(1, 1_000_000),
    help="Split the input into messages of this many bytes. Default: one message per line.",
)
@click.option("--key", help="Key of every message.")
@click.option("--partition", default=-1, show_default=False, help="Write to this partition only.")
@click.option(
    "--compression",
    default="none",
    type=click.Choice(["none", "gzip", "snappy", "lz4", "zstd"]),
    help="Compression codec for record batches.",
)
@servers_options
@json_option()
def write(
    topic: str,
    source: BinaryIO,
    message_bytes: int | None,
    key: str | None,
    partition: int,
    compression: str,
    servers: Servers,
    as_json: bool,
) -> None:
    """Produce messages from a file, one per line or per fixed-size chunk."""
    from confluent_kafka import Producer

    settings = {
        "enable.idempotence": True,
        "compression.type": compression,
        "delivery.timeout.ms": int(DELIVERY_SECONDS * 1_000),
    }
    producer = servers.client(Producer, **settings)
    topic = _existing(servers, topic)
    failures: list[str] = []

    def delivered(error: Any, _: Any) -> None:
        if error is not None:
            failures.append(error.str())

    messages = size = 0
    for piece, headers in _pieces(source, message_bytes):
        while not failures:
            try:
                producer.produce(
                    topic, piece, key, partition, on_delivery=delivered, headers=headers
                )
                break
            except BufferError:
                producer.poll(0.1)
        if failures:
            break
        producer.poll(0)
        messages += 1
        size += len(piece)
    unsent = producer.flush(DELIVERY_SECONDS)
    if failures or unsent:
        raise click.ClickException(
            f"{topic}: {failures[0] if failures else f'{unsent} messages were not acknowledged'}"
        )
    if as_json:
        emit_json({"topic": topic, "messages": messages, "bytes": size})
    else:
        emit(f"{topic}: {messages} messages, {size} bytes")


def _pieces(source: BinaryIO, message_bytes: int | None) -> Iterator[tuple[bytes, list[Any]]]:
    """Yield the value and the headers of each message."""
    if message_bytes is None:
        yield from with_csv_header(source)
        return
    while piece := source.read(message_bytes):
        yield piece, []


@command.command(epilog="Example:  orderwire topic read book --out copy.txt", cls=SectionedCommand)
@click.argument("topic")
@click.option("--partition", type=int, help="Read this partition only.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Output file. Default: standard output.",
)
@click.option("--messages", type=click.IntRange(1), help="Stop after this many messages.")
@click.option(
    "--follow", is_flag=True, help="Keep waiting for new messages at the end of the topic."
)
@click.option("--raw", is_flag=True, help="Do not decode Protobuf and ROS 2 messages.")
@OVERWRITE
@servers_options
@json_option()
def read(
    topic: str,
    partition: int | None,
    out: Path | None,
    messages: int | None,
    follow: bool,
    servers: Servers,
    as_json: bool,
    overwrite: bool = False,
    raw: bool = False,
) -> None:
    """Consume a topic from the beginning and output the message values unchanged.

    On standard output, messages with a Protobuf or ROS 2 schema become lines of JSON. With --json a
    summary is printed, and messages are written only if --out is given. TOPIC may also be one of
    the names in a shared Kafka topic, such as fleet/r1/odom.

    If the brokers have lost offsets to corruption, it names them and exits with status 1.
    """
    from orderwire.cli.topic.losses import TopicLosses

    check_output(out, overwrite=overwrite)
    existing = _topics(_admin(servers), servers)
    name = SharedName(topic)
    own, shared = _holders(servers, topic, existing)
    topic = own[0] if own else topic
    wanted = [(each, index) for each in own + shared for index in sorted(existing[each].partitions)]
    if partition is not None:
        wanted = [each for each in wanted if each[1] == partition]
        if not wanted:
            raise click.ClickException(f"{topic} has no partition {partition}")
    sink: BinaryIO | None = None if as_json else sys.stdout.buffer
    if out is not None:
        sink = out.open("wb")
    count = size = 0
    show = None if raw or out is not None else _decoding(servers)
    losses = TopicLosses({"bootstrap.servers": servers.bootstrap, **servers.more})
    try:
        for message in _messages(servers, wanted, follow=follow, losses=losses):
            if shared and message.topic() in shared and not name.matches(message.key()):
                continue
            count += 1
            size += len(value := message.value() or b"")
            if sink is not None:
                sink.write((show and show(message)) or value)
                if follow:
                    sink.flush()
            if count == messages:
                break
        losses.report()
    finally:
        losses.close()
        if sink is not None:
            sink.flush()
        if out is not None and sink is not None:
            sink.close()
    if not own and not count and partition is None and not losses.found:
        raise click.ClickException(
            f"{servers.bootstrap} has no topic {topic!r}, and no message of that name in the "
            f"shared Kafka topic {', '.join(shared)}"
        )
    if as_json:
        summary: dict[str, Any] = {"topic": topic, "messages": count, "bytes": size}
        if losses.found:
            summary["lost"] = [each._asdict() for each in losses.found]
        emit_json(summary)
    else:
        progress(f"{topic}: {count} messages, {size} bytes")
    if losses.found:
        sys.exit(EXIT_FAILED)


def _holders(servers: Servers, name: str, existing: Container[str]) -> tuple[list[str], list[str]]:
    """Return a name's own Kafka topic, if it has one, and the shared ones that may hold it."""
    if name in existing:
        return [name], []
    own = any_name(name, existing)
    aliases = {}
    if own in existing:
        with suppress(click.ClickException):  # it is readable without access to the aliases
            aliases = _aliases(servers, existing)
    else:
        aliases = _aliases(servers, existing)
        own = aliases.get(name) or own
    wanted = SharedName(name)
    candidates = [] if wanted.is_pattern else wanted.kafka_topics(aliases)
    shared = [each for each in candidates if each in existing and each != own]
    if own not in existing and not shared:
        raise click.ClickException(f"{servers.bootstrap} has no topic {own!r}")
    return [own] if own in existing else [], shared


def _decoding(servers: Servers) -> Callable[[Any], bytes | None]:
    """Return a function from a message to a line of JSON, if it has a binary schema."""
    schemas = LogSchemas(lambda: servers.client(KafkaReader))
    decoder = DisplayDecoder()

    def show(message: Any) -> bytes | None:
        try:
            schema = schemas.of(message.headers())
        except (UnicodeDecodeError, SystemError):  # a header's name is not UTF-8
            return None
        if schema is None or schema.encoding == "json":
            return None
        found = decoder.fields(schema, message.value() or b"")
        return f"{json_text(found['value'])}\n".encode() if found else None

    return show


def _beyond(servers: Servers, ends: Mapping[Key, int]) -> dict[Key, range]:
    """Return the committed offsets that follow these ends of a scan.

    A new leader of Apache Kafka serves fetches before its high watermark has caught up, so they can
    end before acknowledged records. It delays only the answer to this request.
    """
    from confluent_kafka import IsolationLevel

    admin, latest = _admin(servers), _api().OffsetSpec.latest()
    ranges: dict[Key, range] = {}
    for topic, keys in groupby(sorted(ends), itemgetter(0)):
        indexes = [index for _, index in keys]
        found = _offsets(
            admin, topic, indexes, latest, isolation_level=IsolationLevel.READ_COMMITTED
        )
        ranges |= {(topic, at): range(ends[topic, at], end) for at, end in found.items()}
    return {key: offsets for key, offsets in ranges.items() if offsets}


def _messages(
    servers: Servers,
    partitions: list[tuple[str, int]],
    *,
    follow: bool,
    losses: "TopicLosses | None" = None,
) -> Iterator[Any]:
    corrupt: list[str] = []

    def on_error(event: Any) -> None:
        topic, error = event.topic() or partitions[0][0], event.error()
        if error.name() != "INVALID_MSG":
            raise click.ClickException(f"{topic}: {error.str()}")
        corrupt.append(f"{topic}-{event.partition()} is corrupt at offset {event.offset()}")
        scan.finish(key_of(event))  # the other partitions are still read

    settings = {"fetch.wait.max.ms": _FOLLOW_WAIT_MS} if follow else {}
    with closing(servers.client(KafkaReader, **settings)) as reader:
        stalled_s = math.inf if follow else READ_SECONDS
        ranges = dict.fromkeys(partitions, WHOLE)
        for waits in (follow, True):  # the second scan reads what the first has ended before
            scan = reader.scan(ranges, waits=waits, stalled_s=stalled_s, on_error=on_error)
            while scan.positions and not (follow and corrupt):
                try:
                    records = scan.poll()
                except TimeoutError:
                    topic = min(scan.positions)[0]
                    indexes = sorted(index for name, index in scan.positions if name == topic)
                    progress(
                        f"{topic}: timed out after {READ_SECONDS} s without a message; partitions"
                        f" {indexes} are offline or wait for a repair"
                    )
                    sys.exit(EXIT_FAILED)
                for record in records:
                    if losses:
                        losses.at_record(record)
                    yield record
                if losses:
                    losses.at_ends(scan.log_ends)
                    if follow:
                        losses.report()
            if waits or not (ranges := _beyond(servers, scan.log_ends)):
                break
    if corrupt:
        raise click.ClickException("; ".join([*corrupt, _REPAIR]))
