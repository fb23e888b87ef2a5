"""--address, --brokers and ORDERWIRE_ADDRESS for the commands that use brokers."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from orderwire.cli.options.declaring import Decorator
from orderwire.net.deployment import ADDRESS_VARIABLE

_TOPIC = re.compile(r"[A-Za-z0-9._-]{1,249}(/[A-Za-z0-9._-]+)*")


def require_address(context: click.Context, option: click.Parameter, address: str | None) -> str:
    """Return the option's value, or explain how to give it."""
    if not address:
        hint = f"Give a broker's HOST:PORT, or set {ADDRESS_VARIABLE} as `orderwire up` prints it."
        raise click.MissingParameter(hint, context, option)
    return address


def address_option(*names: str, any_brokers: bool = True, **settings: Any) -> Decorator:
    """Return the option --address, as an alias if `names` are given.

    --brokers is another alias. Pass `any_brokers=False` if the command needs `orderwire up`.
    """
    aliases = ("--address", "--brokers") if any_brokers else ("--address",)
    settings.setdefault("help", "Address of `orderwire up`, or of any Kafka brokers.")
    return click.option(
        *names,
        *aliases,
        envvar=ADDRESS_VARIABLE,
        show_envvar=True,
        metavar="HOST:PORT",
        **settings,
    )


def source_argument(command: Callable[..., Any]) -> Any:
    """Add SOURCE, in which a bare topic name means TOPIC@ADDRESS unless it names a file.

    `shop/orders` is a path if the folder `shop` exists.
    """

    def remember(context: click.Context, _: click.Parameter, address: str | None) -> None:
        context.meta[ADDRESS_VARIABLE] = address

    def complete(context: click.Context, _: click.Parameter, source: str) -> str:
        address = context.meta.get(ADDRESS_VARIABLE)
        if address and _TOPIC.fullmatch(source) and not Path(source.partition("/")[0]).exists():
            return f"{source}@{address}"
        return source

    option = address_option(
        is_eager=True,
        expose_value=False,
        callback=remember,
        help="Address of `orderwire up` or a broker. SOURCE may then be a topic name.",
    )
    return click.argument("source", metavar="SOURCE", callback=complete)(option(command))
