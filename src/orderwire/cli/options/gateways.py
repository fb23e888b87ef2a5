"""Options of a participant that can act as a gateway between discovery domains."""

from pathlib import Path

import click
import msgspec

from orderwire.cli.options.declaring import combined
from orderwire.cli.options.protection import FILE, credentials
from orderwire.messaging.discovery.backbone import Backbone

NAMED = "BACKBONE=HOST:PORT"


class GatewayOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The values of the gateway options. Most name the backbone to which they apply."""

    gateway: tuple[str, ...]
    gateway_seeds: tuple[str, ...]
    gateway_listen: tuple[str, ...]
    gateway_advertise: tuple[str, ...]
    gateway_cert: Path | None
    gateway_key: Path | None
    gateway_ca: Path | None

    def backbones(self, *, insecure: bool) -> list[Backbone]:
        """Return the backbones to join.  Raises click.UsageError, LocalProtocolError."""
        servers = _by_backbone("--gateway", self.gateway)
        seeds = _by_backbone("--gateway-seed", self.gateway_seeds, several=True)
        listens = _by_backbone("--gateway-listen", self.gateway_listen)
        advertised = _by_backbone("--gateway-advertise", self.gateway_advertise)
        names = dict.fromkeys([*servers, *seeds])
        for option, named in (("listen", listens), ("advertise", advertised)):
            for name in named.keys() - names.keys():
                raise click.UsageError(
                    f"--gateway-{option} {name}=… requires --gateway or --gateway-seed for that "
                    "backbone"
                )
        secret = credentials(
            self.gateway_cert, self.gateway_key, self.gateway_ca, options="--gateway"
        )
        if secret is not None and not names:
            raise click.UsageError("--gateway-cert has no effect without --gateway")
        return [
            Backbone(
                domain=name,
                bootstrap=_one(servers, name),
                seeds=tuple(seeds.get(name, ())),
                listen=_one(listens, name) or "127.0.0.1:0",
                advertise=_one(advertised, name),
                credentials=secret,
                insecure=insecure,
            )
            for name in names
        ]


gateway_options = combined(
    click.option(
        "--gateway",
        multiple=True,
        metavar=NAMED,
        help="Become a gateway candidate on this backbone (a discovery domain of gateways), "
        "joining through its bootstrap server. Repeatable.",
    ),
    click.option(
        "--gateway-seed",
        "gateway_seeds",
        multiple=True,
        metavar=NAMED,
        help="Like --gateway, but join the backbone through a seed gateway. Repeatable.",
    ),
    click.option(
        "--gateway-listen",
        multiple=True,
        metavar=NAMED,
        help="Address to listen on for this backbone. Default: a free port on 127.0.0.1.",
    ),
    click.option(
        "--gateway-advertise",
        multiple=True,
        metavar=NAMED,
        help="Address that other gateways connect to, if it differs from --gateway-listen.",
    ),
    click.option(
        "--gateway-cert", type=FILE, help="Certificate (PEM) for mutual TLS on all backbones."
    ),
    click.option("--gateway-key", type=FILE, help="Private key (PEM) for --gateway-cert."),
    click.option(
        "--gateway-ca", type=FILE, help="CA certificate (PEM) used to verify backbone members."
    ),
)
"""Add the options of `GatewayOptions`."""


def _by_backbone(
    option: str, values: tuple[str, ...], *, several: bool = False
) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for value in values:
        name, equals, address = value.rpartition("=")
        if not equals or not name:
            raise click.UsageError(f"{option} {value!r}: expected {NAMED}")
        found.setdefault(name, []).append(address)
        if len(found[name]) > 1 and not several:
            raise click.UsageError(f"{option} {name}=… is given twice")
    return found


def _one(found: dict[str, list[str]], name: str) -> str | None:
    return found[name][0] if name in found else None
