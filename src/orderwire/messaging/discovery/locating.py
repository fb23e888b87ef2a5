"""Complete the discovery settings that depend on the network: `address=` and `mdns=`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from msgspec.structs import replace

from orderwire.base import LocalProtocolError
from orderwire.messaging.discovery.domain_settings import DEFAULT_LISTEN, DomainSettings
from orderwire.messaging.discovery.sockets.local import local_deployment
from orderwire.net.addresses import join_address
from orderwire.net.deployment import DEFAULT_DOMAIN, Deployment, interface_to_any, resolve
from orderwire.net.zookeeper.access import ZookeeperAccess

MDNS_GROUP = "224.0.0.251:5353"
SLOW_JOIN_S = 1.0


async def locate(settings: DomainSettings) -> tuple[DomainSettings, Deployment | None]:
    """Return the settings to join with, and the deployment if they have an address."""
    deployment = None
    if settings.is_local and settings.credentials is None:
        settings = replace(settings, address=local_deployment(settings.domain))
    target = MDNS_GROUP if settings.mdns else settings.address
    if settings.address is not None:
        tls = settings.credentials.client if settings.credentials else None
        deployment = await resolve(settings.address, settings.join_s, all_hosts=True, tls=tls)
        if settings.domain == DEFAULT_DOMAIN and not deployment.hosts:
            settings = replace(
                settings, address=None, bootstrap=deployment.bootstrap, zookeeper_access=None
            )
        elif deployment.zookeeper is not None:
            settings = replace(
                settings,
                address=None,
                rendezvous=deployment.bootstrap,
                zookeeper=deployment.zookeeper,
                zookeeper_access=zookeeper_access_of(settings),
            )
        else:
            raise LocalProtocolError(
                f"discovery domain {settings.domain!r} needs ZooKeeper, but `orderwire up` at "
                f"{settings.address} runs without it; use the default domain or install Java there"
            )
    if target is not None and settings.listen == DEFAULT_LISTEN:
        settings = replace(settings, listen=join_address(await interface_to_any(target), 0))
    elif settings.listen == DEFAULT_LISTEN and _is_on_ipv6_loopback(settings):
        settings = replace(settings, listen="[::1]:0")
    return settings, deployment


def _is_on_ipv6_loopback(settings: DomainSettings) -> bool:
    contacts = settings.bootstrap, settings.zookeeper, *settings.seeds
    return any(each is not None and each.startswith("[::1]:") for each in contacts)


@contextlib.asynccontextmanager
async def refusing_deployment(bootstrap: str | None) -> AsyncIterator[None]:
    """End a slow join with LocalProtocolError if `bootstrap` is the address of `orderwire up`."""

    async def probe(address: str) -> None:
        await asyncio.sleep(SLOW_JOIN_S)
        with contextlib.suppress(OSError, LocalProtocolError):
            await resolve(address, SLOW_JOIN_S, tcp=False)
            timeout.reschedule(0)

    try:
        async with asyncio.timeout(None) as timeout:
            probing = None if bootstrap is None else asyncio.create_task(probe(bootstrap))
            try:
                yield
            finally:
                if probing is not None:
                    probing.cancel()
    except TimeoutError:
        if not timeout.expired():
            raise
        raise LocalProtocolError(
            f"{bootstrap} is the address of `orderwire up`, not of a bootstrap server; pass it as "
            "--address (address=) instead of --bootstrap (bootstrap=)"
        ) from None


def zookeeper_access_of(settings: DomainSettings) -> ZookeeperAccess | None:
    """Return the settings for a deployment's ZooKeeper, which accepts participants' credentials."""
    if settings.zookeeper_access is None and settings.credentials and settings.credentials.files:
        cert, key, ca = settings.credentials.files
        return ZookeeperAccess(cert=cert, key=key, ca=ca)
    return settings.zookeeper_access
