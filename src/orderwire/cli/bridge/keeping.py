"""The options of a bridge's black box, and its upload limit."""

import math
import re

import click
import msgspec

from orderwire.base import NS_PER_S, LocalProtocolError
from orderwire.cli.bridge.config import BridgeCommand
from orderwire.cli.options.declaring import combined
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.output import progress
from orderwire.recorder.triggers.syntax import Condition, parse_condition

KEEP_MIB_DEFAULT = 10_240
BEFORE_S_DEFAULT = 10.0
AFTER_S_DEFAULT = 5.0
SECONDS_MAX = 86_400
UPLOAD_KBIT_MIN = 32
"""Status records and probes need a part of this."""
_COMPARISON = re.compile(r"[=<>]")
_SPACED_COMPARISON = re.compile(r"\s[=!<>]|[=<>]\s")


class Keeping(msgspec.Struct, frozen=True, kw_only=True):
    """The black box's options and the upload limit, as the user gave them."""

    keep: tuple[str, ...] = ()
    keep_mib: int | None = None
    upload_on: tuple[str | Condition, ...] = ()
    upload_when: tuple[Condition, ...] = ()
    before: float | None = None
    after: float | None = None
    upload_kbit: int | None = None

    @property
    def needs_spool(self) -> bool:
        """Whether these options require a spool."""
        return bool(self.keep or self.upload_kbit)

    @property
    def trigger_topics(self) -> tuple[str, ...]:
        """The values of `--upload-on` that are topics or patterns."""
        return tuple(each for each in self.upload_on if isinstance(each, str))

    @property
    def filters(self) -> tuple[Condition, ...]:
        """Those that are conditions."""
        return tuple(each for each in self.upload_on if isinstance(each, Condition))

    @property
    def ring_bytes(self) -> int:
        """The size limit of the ring."""
        return (self.keep_mib or KEEP_MIB_DEFAULT) << 20 if self.keep else 0

    @property
    def window_ns(self) -> tuple[int, int]:
        """The times before and after a trigger."""
        before_s = BEFORE_S_DEFAULT if self.before is None else self.before
        after_s = AFTER_S_DEFAULT if self.after is None else self.after
        return round(before_s * NS_PER_S), round(after_s * NS_PER_S)

    def check(self) -> None:
        """Raise `click.UsageError` for options that do not fit together."""
        for flag, value in (
            ("--keep-mib", self.keep_mib),
            ("--upload-on", self.upload_on),
            ("--upload-when", self.upload_when),
        ):
            if value and not self.keep:
                raise click.UsageError(f"{flag} has no effect without --keep PATTERN")
        for flag, seconds in (("--before", self.before), ("--after", self.after)):
            if seconds is not None and math.isnan(seconds):
                raise click.BadParameter("nan is not a number", param_hint=flag)
            if seconds is not None and not (self.upload_on or self.upload_when):
                raise click.UsageError(f"{flag} has no effect without --upload-on or --upload-when")
        if not any(self.window_ns):
            raise click.UsageError("--before and --after are both 0; give the window a length")


def _conditions(
    _context: click.Context, _option: click.Parameter, texts: tuple[str, ...]
) -> tuple[Condition, ...]:
    conditions = []
    for text in texts:
        with reported_as(click.BadParameter, LocalProtocolError, prefix=f"{text!r}: "):
            conditions.append(parse_condition(text))
    return tuple(conditions)


def _topics_or_filters(
    context: click.Context, _option: click.Parameter, texts: tuple[str, ...]
) -> tuple[str | Condition, ...]:
    assert isinstance(context.command, BridgeCommand)
    return tuple(_topic_or_filter(each, context.command.topic_signs) for each in texts)


def _topic_or_filter(text: str, topic_signs: str) -> str | Condition:
    """Tell a condition from a topic, whose name may have the `topic_signs` of a comparison."""
    if not _COMPARISON.search(text):
        return text
    is_meant = not topic_signs or _SPACED_COMPARISON.search(text)
    try:
        condition = parse_condition(text)
    except LocalProtocolError as error:
        if is_meant and " " not in topic_signs:
            raise click.BadParameter(f"{text!r}: {error}") from None
        if is_meant:
            progress(f"warning: --upload-on {text!r} is taken as a topic, not a condition: {error}")
        return text
    if condition.hold_ns:
        raise click.BadParameter(
            f"{text!r}: it fires for each message, so it takes no 'for'; use --upload-when for a "
            "state that must hold"
        )
    if is_meant:
        return condition
    progress(
        f"warning: --upload-on {text!r} is taken as a topic; for a condition, put spaces around "
        f"{condition.comparison}"
    )
    return text


keeps_topics = combined(
    click.option(
        "--keep",
        multiple=True,
        metavar="PATTERN",
        help="Record these topics into a ring in the spool's directory, and upload only the "
        "windows that a trigger or `orderwire fleet fetch` asks for. Repeatable.",
    ),
    click.option(
        "--keep-mib",
        type=click.IntRange(1, 1 << 22),
        metavar="N",
        help=f"Size of the ring, which overwrites its oldest data. Default: {KEEP_MIB_DEFAULT}.",
    ),
    click.option(
        "--upload-on",
        multiple=True,
        metavar="TOPIC",
        callback=_topics_or_filters,
        help="Upload the kept topics around each message of this topic or pattern, or around "
        "each one that matches a condition such as '/rosout.level >= 40'. Repeatable.",
    ),
    click.option(
        "--upload-when",
        multiple=True,
        metavar="CONDITION",
        callback=_conditions,
        help="Upload them around each message with which a condition becomes true for its "
        "publisher or for an item of a list, such as '/diagnostics.status[:].level >= 2'. With "
        "'for 2s' at its end, it must hold that long. Repeatable.",
    ),
    click.option(
        "--before",
        type=click.FloatRange(0, SECONDS_MAX),
        metavar="SECONDS",
        help=f"Length of that window before the message. Default: {BEFORE_S_DEFAULT:g}.",
    ),
    click.option(
        "--after",
        type=click.FloatRange(0, SECONDS_MAX),
        metavar="SECONDS",
        help=f"Length of that window after the message. Default: {AFTER_S_DEFAULT:g}.",
    ),
    click.option(
        "--upload-kbit",
        type=click.IntRange(UPLOAD_KBIT_MIN, 100_000_000),
        metavar="N",
        help="Send the log at most this many kilobits per second. Windows get what other topics "
        "leave. Default: no limit.",
    ),
)
"""Add the options of `Keeping`."""
