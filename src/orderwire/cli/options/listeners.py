"""--listener: a broker's further client listeners."""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from orderwire.base import LocalProtocolError
from orderwire.broker.security.credentials import Mechanism
from orderwire.broker.server.listener import Listener
from orderwire.cli.options.broker_security import server_tls
from orderwire.cli.options.config_file import TableOption, text_of, unknown_key
from orderwire.net.addresses import is_loopback, join_address, split_address

_KEYS = dict.fromkeys(("name", "listen", "advertise", "tls-cert", "tls-key", "sasl", "insecure"))
_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
Settings = list[tuple[str, str]]


def parse_address(text: str, option: str) -> tuple[str, int]:
    """Split HOST:PORT; an IPv6 address is in brackets. Raises click.UsageError."""
    host, _, port = text.rpartition(":")
    if host and port.isdecimal():
        bare = host.strip("[]")  # brackets are optional here, and "[]" means every interface
        with suppress(LocalProtocolError):
            return bare, split_address(join_address(bare or "::", int(port)))[1]
    raise click.UsageError(f"{option} is {text!r}; expected HOST:PORT, as in 127.0.0.1:9092")


class _SettingsType(TableOption):
    name = "listener"

    def from_table(self, table: dict[str, Any], directory: Path) -> Settings:
        settings = []
        for key, value in table.items():
            for item in value if isinstance(value, list) else [value]:
                try:
                    settings.append((key, text_of(item, directory if key[:3] == "tls" else None)))
                except ValueError as error:
                    raise ValueError(f"{key}: {error}") from None
        return settings

    def convert(
        self, value: str | Settings, param: click.Parameter | None, ctx: click.Context | None
    ) -> Settings:
        if isinstance(value, str):
            value = [part.partition("=")[::2] for part in value.split(",")]
        settings = [(key.strip().replace("_", "-"), text.strip()) for key, text in value]
        keys = [key for key, _ in settings]
        for key in keys:
            if key not in _KEYS:
                self.fail(unknown_key(key, _KEYS, f"expected {', '.join(_KEYS)}"), param, ctx)
            if key != "sasl" and keys.count(key) > 1:
                self.fail(f"{key} is set twice; repeat the option for each listener", param, ctx)
        if not {"name", "listen"} <= set(keys):
            self.fail("each listener needs name=NAME and listen=HOST:PORT", param, ctx)
        return settings


LISTENER_OPTION = click.option(
    "--listener",
    multiple=True,
    type=_SettingsType(),
    metavar="name=NAME,listen=HOST:PORT,…",
    help="Further client listener. Optional keys: advertise, tls-cert, tls-key, sasl (repeatable) "
    "and insecure=true. It inherits none of the main listener's. Repeatable.",
)


def listeners_of(given: Sequence[Settings], *, insecure: bool) -> list[Listener]:
    """Check the values of --listener and load their certificates. Raises click.UsageError."""
    found: dict[str, Listener] = {}
    for settings in given:
        name = dict(settings)["name"]
        try:
            if not _NAME.fullmatch(name) or name.lower() in found:
                raise click.UsageError("use a unique name of letters, digits, '-' and '_'")
            found[name.lower()] = _listener(name.lower(), settings, insecure=insecure)
        except (click.UsageError, LocalProtocolError) as error:
            raise click.UsageError(f"--listener {name!r}: {error}") from None
    return list(found.values())


def _listener(name: str, settings: Settings, *, insecure: bool) -> Listener:
    values = dict(settings)
    host, port = parse_address(values["listen"], "listen")
    advertise = values.get("advertise")
    choices = click.Choice([mechanism.value for mechanism in Mechanism])
    mechanisms = tuple(Mechanism(choices(text)) for key, text in settings if key == "sasl")
    tls = server_tls(values.get("tls-cert"), values.get("tls-key"), option="tls")
    insecure = click.BOOL(values.get("insecure", "false")) or insecure
    if Mechanism.PLAIN in mechanisms and tls is None and not insecure:
        raise click.UsageError(
            "PLAIN sends passwords in clear text; set tls-cert and tls-key, or insecure=true"
        )
    if not (insecure or is_loopback(host) or (tls and mechanisms)):
        raise click.UsageError(
            f"{values['listen']} is reachable from other machines without both encryption and "
            "authentication; set tls-cert, tls-key and sasl, or insecure=true"
        )
    return Listener(
        name=name,
        host=host,
        port=port,
        advertise=None if advertise is None else parse_address(advertise, "advertise"),
        tls=tls,
        mechanisms=mechanisms,
    )
