"""The options of a bridge's black box, and its upload limit."""

import math
from collections.abc import Callable

import click
import msgspec

from orderwire.bridges.triggers.syntax import Condition, parse_condition
from orderwire.kernel import NS_PER_S, LocalProtocolError

KEEP_MIB_DEFAULT = 10_240
BEFORE_S_DEFAULT = 10.0
AFTER_S_DEFAULT = 5.0
SECONDS_MAX = 86_400
UPLOAD_KBIT_MIN = 32
"""Status records and probes need a part of this."""


class Keeping(msgspec.Struct, frozen=True, kw_only=True):
    """The black box's options and the upload limit, as the user gave them."""

    keep: tuple[str, ...] = ()
    keep_mib: int | None = None
    upload_on: tuple[str, ...] = ()
    upload_when: tuple[Condition, ...] = ()
    before: float | None = None
    after: float | None = None
    upload_kbit: int | None = None

    @property
    def needs_spool(self) -> bool:
        """Whether these options require a spool."""
        return bool(self.keep or self.upload_kbit)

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
        try:
            conditions.append(parse_condition(text))
        except LocalProtocolError as error:
            raise click.BadParameter(f"{text!r}: {error}") from None
    return tuple(conditions)


_OPTIONS = (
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
        help="Upload the kept topics around each message of this topic or pattern. Repeatable.",
    ),
    click.option(
        "--upload-when",
        multiple=True,
        metavar="CONDITION",
        callback=_conditions,
        help="Upload them around each message with which a condition becomes true for its "
        "publisher, such as '/e_stop.data == true' or '/diagnostics.status[:].level >= 2'. "
        "Repeatable.",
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


def keeps_topics(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `Keeping`."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command
