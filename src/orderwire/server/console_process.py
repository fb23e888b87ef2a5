"""The web console as a service of `orderwire up`. Its failure never stops the deployment."""

import logging
import socket
from collections.abc import Sequence
from pathlib import Path

from orderwire.net.addresses import join_address, looked_up, split_address
from orderwire.net.deployment import Deployment
from orderwire.server.supervisor import Supervisor, SupervisorSettings

_LOG = logging.getLogger(__name__)

CONSOLE_LISTEN = "127.0.0.1:8092"


async def _available(listen: str) -> str:
    """Return `listen`, or a free port of its host. A restarted console keeps that port."""
    family, (host, port) = await looked_up(listen)
    try:
        probe = socket.create_server((host, port), family=family)
    except OSError as error:
        _LOG.warning("the console cannot use %s (%s); trying another port", listen, error.strerror)
        probe = socket.create_server((host, 0), family=family)
    with probe:
        return join_address(split_address(listen)[0], probe.getsockname()[1])


def _security(settings: SupervisorSettings, users: Path | None) -> list[str]:
    """Return the options for a secured deployment. A browser logs in as a user of the brokers."""
    tls = settings.tls
    options = [f"--tls-{name}={getattr(tls, name)}" for name in ("cert", "key", "ca") if tls]
    if users is not None:
        options.append(f"--users={users}")
    options += client_options(settings, users, "web")
    if settings.insecure:
        options.append("--insecure")
    return options


def client_options(settings: SupervisorSettings, users: Path | None, service: str) -> list[str]:
    """Return the option with which a service passes its users' logins to the brokers."""
    tls = settings.tls
    client = {"security.protocol": "SSL", "ssl.ca.location": tls.ca} if tls else {}
    if users is not None:
        protocol = "SASL_SSL" if tls else "SASL_PLAINTEXT"
        client |= {"security.protocol": protocol, "sasl.mechanism": "SCRAM-SHA-256"}
    if not client:
        return []
    path = settings.data / f"{service}.properties"
    path.write_text("".join(f"{key}={value}\n" for key, value in client.items()))
    return [f"--client-config={path}"]


async def start_console(
    supervisor: Supervisor,
    settings: SupervisorSettings,
    deployment: Deployment,
    listen: str | None,
    users: Path | None,
    options: Sequence[str],
) -> str | None:
    """Start and supervise the console. Return its URL, or None if it did not start.

    Without `listen` it serves no page, and only provides the fleet's metrics.
    """
    try:
        listening = await supervisor.add(
            "web",
            "--metrics-only" if listen is None else f"--listen={await _available(listen)}",
            f"--address={','.join(deployment.hosts) or deployment.brokers.partition(',')[0]}",
            f"--brokers={deployment.brokers}",
            *_security(settings, users),
            *options,
        )
    except OSError as error:
        _LOG.warning("continuing without the web console and the fleet's metrics: %s", error)
        return None
    return None if listen is None else str(listening["url"])
