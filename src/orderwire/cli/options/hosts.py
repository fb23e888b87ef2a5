"""How `orderwire cluster` finds the brokers' ZooKeeper in a deployment of `orderwire up`."""

from pathlib import Path

import click
import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.net.addresses import is_bindable, split_address
from orderwire.net.deployment import resolve
from orderwire.server.hosts import CLUSTER_OPTIONS_FILE


def _load(context: click.Context, _: click.Parameter, data: Path | None) -> None:
    if data is None or context.resilient_parsing:
        return
    try:
        text = (data / CLUSTER_OPTIONS_FILE).read_bytes()
        options = msgspec.json.decode(text, type=dict[str, str])
    except (OSError, *UNREADABLE) as error:
        message = f"expected the directory of a running `orderwire up --hosts`: {error}"
        raise click.BadParameter(message) from None
    context.default_map = {name.replace("-", "_"): value for name, value in options.items()}


host_data_option = click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    is_eager=True,
    expose_value=False,
    callback=_load,
    help="Directory of `orderwire up --hosts` on this host; supplies the other connection options.",
)


async def metadata_of(address: str) -> str | None:
    """Return the brokers' ZooKeeper, or None for a standalone broker. Raises as `resolve` does."""
    deployment = await resolve(address)
    if deployment.hosts:
        raise click.UsageError(
            f"{address} runs on several hosts; run this command on one of them, with the --data of "
            "its `orderwire up`"
        )
    if deployment.metadata is not None and not is_bindable(split_address(address)[0]):
        raise click.UsageError(f"run this command on the host of {address}")
    return deployment.metadata
