"""Runs a command until its work is done, or until Ctrl-C or SIGTERM."""

import asyncio
import logging
import signal
import sys
from collections.abc import Callable, Coroutine
from typing import Any

import click

from orderwire.base.errors import (
    BufferFullError,
    ClosedError,
    MembershipLostError,
    MessagesDroppedError,
    OrderwireError,
    PersistenceError,
    RemoteProtocolError,
    SettingsProblem,
    ValidityPeriodError,
)
from orderwire.cli.shell.output import EXIT_FAILED, printable

_LOG = logging.getLogger(__name__)

_FAILURES = (
    OSError,
    BufferFullError,
    ClosedError,
    MembershipLostError,
    MessagesDroppedError,
    PersistenceError,
    RemoteProtocolError,
    ValidityPeriodError,
)
"""Errors after which the same command may succeed. A service manager restarts their status."""

_IS_TIED = "orderwire.is_tied"
"""Key in `Context.meta`."""
END_WITH_INPUT = click.option(
    "--end-with-input",
    is_flag=True,
    hidden=True,
    expose_value=False,
    callback=lambda context, _option, value: context.meta.update({_IS_TIED: value}),
    help="Exit when standard input closes.",
)


def run_until_stopped(work: Callable[[asyncio.Event], Coroutine[Any, Any, int]]) -> None:
    """Run `work(stop)` and exit with its status. Ctrl-C or SIGTERM sets `stop`; a second kills.

    `END_WITH_INPUT` can set it too. An error that can pass with time is reported as a failure, and
    any other OrderwireError as a usage error.
    """

    async def run() -> int:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()

        def on_signal() -> None:
            stop.set()
            for number in (signal.SIGINT, signal.SIGTERM):
                loop.remove_signal_handler(number)

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, on_signal)
        end_with_input(loop, stop)
        return await work(stop)

    try:
        status = asyncio.run(run())
    except _FAILURES as error:
        if any(isinstance(each, SettingsProblem) for each in error.args):
            raise click.UsageError(str(error)) from None
        click.echo(f"error: {printable(str(error))}", err=True)
        status = EXIT_FAILED
    except OrderwireError as error:
        raise click.UsageError(str(error)) from None
    except KeyboardInterrupt:
        status = 130
    raise SystemExit(status)


def become_permanent() -> None:
    """Keep the running command's temporary files where no cleaning of /tmp reaches them."""
    from orderwire.base.scratch import leave_shared_temporary_folder

    if getattr(click.get_current_context().find_root().command, "owns_process", False):
        try:
            leave_shared_temporary_folder()
        except OSError as error:  # on a full disk, a server must still start
            _LOG.warning("cannot create this service's own temporary folder: %s", error)


def is_tied() -> bool:
    """Return whether the running command was given --end-with-input."""
    context = click.get_current_context(silent=True)
    return context is not None and bool(context.meta.get(_IS_TIED))


def end_with_input(loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    """With --end-with-input, set `stop` once the holder of standard input closes it or exits."""

    def ended() -> None:
        loop.remove_reader(sys.stdin.fileno())
        stop.set()

    if is_tied():
        loop.add_reader(sys.stdin.fileno(), ended)
