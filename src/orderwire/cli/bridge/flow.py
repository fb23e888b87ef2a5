"""The options that say which topics a bridge carries, and how."""

import functools
from collections.abc import Callable
from typing import Any

import click
import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.names import instances, is_name
from orderwire.cli.bridge.keeping import Keeping, keeps_topics
from orderwire.cli.options.declaring import taken
from orderwire.cli.options.persistence import (
    BRIDGE_RECORD_MIB,
    persistent_from_options,
    require_persistent,
    spools,
    spreads_topics,
)
from orderwire.cli.shell.names import EXCLUDE, WILDCARDS_HELP
from orderwire.recorder.adapter import Selection
from orderwire.recorder.triggers.syntax import Condition
from orderwire.records.durability import Persistent, TransientLocal, Volatile
from orderwire.records.enrolled import check_writer

PREFIX_BYTES_MAX = 128
DURABILITIES = {
    "source": None,
    "volatile": Volatile(),
    "transient-local": TransientLocal(),
    "persistent": Persistent(),
}


class BridgeFlow(msgspec.Struct, frozen=True, kw_only=True):
    """Which topics a bridge carries, and how."""

    patterns_in: tuple[str, ...] = ()
    patterns_out: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    durability: str | None = None
    position: str | None = None
    partitions: int | None = None
    log_mode: str | None = None
    record_mib: int | None = None
    no_spool: bool = False
    kafka_topic: str | None = None
    prefix: str = ""
    keeping: Keeping = Keeping()

    @property
    def has_input(self) -> bool:
        """Whether any topic comes into Orderwire."""
        return bool(self.patterns_in or self.keeping.keep)

    def persistent(self) -> Persistent:
        """Return the durability of logged topics. Raises `click.UsageError`."""
        durability = persistent_from_options(
            self.durability, self.partitions, self.log_mode, self.record_mib, BRIDGE_RECORD_MIB
        )
        try:
            check_writer(f"{self.prefix}/**".lstrip("/"), self.kafka_topic)
            return msgspec.structs.replace(durability, kafka_topic=self.kafka_topic)
        except LocalProtocolError as error:
            raise click.BadParameter(str(error), param_hint="--kafka-topic") from None

    def with_kept_patterns(self, translate: Callable[[str], str]) -> "BridgeFlow":
        """Return a copy with the topics of `--keep` and its triggers in Orderwire's notation."""
        try:
            keep = Selection([*map(translate, self.keeping.keep)]).patterns
            topics = Selection([*map(translate, self.keeping.trigger_topics)]).patterns
        except LocalProtocolError as error:
            raise click.BadParameter(str(error), param_hint="--keep or --upload-on") from None
        filters = _translated(self.keeping.filters, translate, "--upload-on")
        upload_when = _translated(self.keeping.upload_when, translate, "--upload-when")
        keeping = msgspec.structs.replace(
            self.keeping, keep=keep, upload_on=(*topics, *filters), upload_when=upload_when
        )
        return msgspec.structs.replace(self, keeping=keeping)

    def selections(self, translate: Callable[[str], str] = str) -> tuple[Selection, Selection]:
        """Return `--in` and `--out`. `translate` accepts the other system's notation.

        `--keep`, `--upload-on` and `--upload-when` imply `--in`.
        """
        excluded = [*map(translate, self.excluded)]
        incoming = [*map(translate, self.patterns_in)]
        keeping = self.keeping
        watched = [each.topic for each in (*keeping.filters, *keeping.upload_when)]
        for pattern in map(translate, (*keeping.keep, *keeping.trigger_topics, *watched)):
            if all(Selection((), excluded).excludes(name) for name in instances(pattern)):
                raise click.UsageError(
                    f"--exclude leaves out {pattern!r} of --keep, --upload-on or --upload-when; "
                    "remove one of them"
                )
            if not all(name in Selection(incoming) for name in instances(pattern)):
                incoming.append(pattern)
        return (
            Selection(incoming, excluded),
            Selection([*map(translate, self.patterns_out)], excluded),
        )


def _translated(
    conditions: tuple[Condition, ...], translate: Callable[[str], str], option: str
) -> tuple[Condition, ...]:
    try:
        topics = [Selection([translate(each.topic)]).patterns[0] for each in conditions]
    except LocalProtocolError as error:
        raise click.BadParameter(str(error), param_hint=option) from None
    return tuple(each._replace(topic=topic) for each, topic in zip(conditions, topics, strict=True))


def _prefix(_context: click.Context, _option: click.Parameter, text: str | None) -> str:
    prefix = (text or "").strip("/")
    if text is not None and not (is_name(prefix) and len(prefix.encode()) <= PREFIX_BYTES_MAX):
        raise click.BadParameter(
            f"{text!r} must be a name such as fleet/robot-7, without spaces or '*', of at most "
            f"{PREFIX_BYTES_MAX} bytes"
        )
    return prefix


def carries_topics(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `BridgeFlow`, which the command receives as `flow`."""

    @click.option(
        "--in",
        "patterns_in",
        multiple=True,
        metavar="PATTERN",
        help=f"Bring these topics into Orderwire ({WILDCARDS_HELP}). Repeatable.",
    )
    @click.option(
        "--out",
        "patterns_out",
        multiple=True,
        metavar="PATTERN",
        help="Send these Orderwire topics to the other system. Repeatable.",
    )
    @EXCLUDE
    @click.option(
        "--durability",
        type=click.Choice(list(DURABILITIES)),
        help="Durability of the --in topics; only persistent appends them to the log. Default: "
        "source, which is that of the other system.",
    )
    @click.option(
        "--prefix",
        metavar="NAME",
        callback=_prefix,
        help="Put these levels before all names in Orderwire, to keep robots or plants apart. The "
        "patterns of --in, --out and --exclude omit them.",
    )
    @click.option(
        "--kafka-topic",
        metavar="NAME",
        help="With --durability persistent, log all --in topics in this Kafka topic, keyed by "
        "name. Default: one Kafka topic each.",
    )
    @spreads_topics
    @spools(
        "with --durability persistent, a directory in $STATE_DIRECTORY/spool or "
        "$XDG_STATE_HOME/orderwire/spool"
    )
    @click.option("--no-spool", is_flag=True, help="Keep persistent samples only in memory.")
    @click.option(
        "--position",
        metavar="NAME",
        help="Read the --out topics from the log, from where the last run with this name stopped.",
    )
    @keeps_topics
    @functools.wraps(function)
    def command(*arguments: Any, **given: Any) -> None:
        keeping = taken(Keeping, given)
        keeping.check()
        given["keeping"] = keeping
        flow = taken(BridgeFlow, given)
        if not flow.has_input and not flow.patterns_out:
            raise click.UsageError("give --in PATTERN, --out PATTERN or both; '**' is every topic")
        if flow.durability and not flow.has_input:
            raise click.UsageError(
                "--durability has no effect without --in; to send --out topics from the log, give "
                "--position"
            )
        if flow.position and not flow.patterns_out:
            raise click.UsageError("--position has no effect without --out")
        flow.persistent()
        spooling = {name: given[name] for name in ("spool", "spool_mib", "spool_sync_ms")}
        require_persistent(flow.durability, **spooling, kafka_topic=flow.kafka_topic)
        require_persistent(flow.durability, keep=keeping.keep, upload_kbit=keeping.upload_kbit)
        if flow.no_spool and keeping.needs_spool:
            raise click.UsageError("--no-spool cannot be combined with --keep or --upload-kbit")
        if flow.no_spool and any(spooling.values()):
            raise click.UsageError(
                "--no-spool cannot be combined with --spool, --spool-mib or --spool-sync-ms"
            )
        function(*arguments, flow=flow, **given)

    return command
