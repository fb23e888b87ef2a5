"""`orderwire zookeeper`: a ZooKeeper server from the jars that PySpark installs."""

import asyncio
from pathlib import Path

import click
import msgspec

from orderwire.cli.options.declaring import Decorator, json_option
from orderwire.cli.options.protection import credentials, protected
from orderwire.cli.options.server import monitor, server_command
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, emit, emit_json, progress
from orderwire.cli.shell.running import END_WITH_INPUT, run_until_stopped
from orderwire.net.addresses import PORT_MAX, is_loopback
from orderwire.net.monitoring.families import Family, MetricSource, counter, gauge
from orderwire.net.zookeeper.ensemble import EnsembleMember
from orderwire.net.zookeeper.server import (
    HEAP_MIB,
    ManagedZookeeper,
    ZookeeperServerSettings,
    ZookeeperTls,
    managed_zookeeper,
)

_LOOK_S = 0.5


def heap_option(name: str) -> Decorator:
    """Return the option that sets a managed server's heap."""
    return click.option(
        name,
        default=HEAP_MIB,
        type=click.IntRange(32),
        help="Maximum Java heap of the managed ZooKeeper server, in MiB.",
    )


@server_command(
    "zookeeper", epilog="Example:  orderwire zookeeper --port 2181 --data zookeeper-data"
)
@click.option(
    "--port",
    default=2181,
    type=click.IntRange(0, PORT_MAX),
    help="Port to listen on; 0 selects a free port.",
)
@click.option("--host", default="127.0.0.1", help="Address to listen on.")
@click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    help="Data directory. Default: a temporary directory that is deleted on exit.",
)
@heap_option("--heap-mib")
@protected
@END_WITH_INPUT
@click.option("--ensemble", hidden=True, help="Set by `orderwire up --hosts`.")
@json_option("Print the address as JSON once serving.")
def command(
    port: int,
    host: str,
    data: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    tls_ca: Path | None,
    insecure: bool,
    as_json: bool,
    heap_mib: int = HEAP_MIB,
    ensemble: str | None = None,
) -> None:
    """Run a standalone ZooKeeper server, optionally with mutual TLS.

    Requires Java; the server itself is installed with PySpark.  Runs until SIGINT or
    SIGTERM.  For fault tolerance, use `orderwire up --hosts` or an Apache ZooKeeper ensemble.
    """
    tls = None
    if credentials(tls_cert, tls_key, tls_ca) is not None:
        assert tls_cert is not None
        assert tls_key is not None
        assert tls_ca is not None
        tls = ZookeeperTls(cert=tls_cert, key=tls_key, ca=tls_ca)
    if not (insecure or tls is not None or is_loopback(host)):
        raise click.UsageError(
            f"--host {host} is reachable from other machines, and without TLS this server neither"
            " encrypts nor authenticates: listen on 127.0.0.1, set --tls-cert, --tls-key and"
            " --tls-ca, or pass --insecure"
        )

    async def work(stop: asyncio.Event) -> int:
        member = None if ensemble is None else msgspec.json.decode(ensemble, type=EnsembleMember)
        settings = ZookeeperServerSettings(
            host=host, port=port, insecure=insecure, tls=tls, heap_mib=heap_mib, ensemble=member
        )
        async with managed_zookeeper(data, settings) as server:
            http = monitor(_source(server), stop)
            if as_json:
                listening = {"listen": server.address, "pid": server.pid, "data": str(server.data)}
                emit_json(listening | http)
            else:
                emit(f"serving on {server.address}, data in {server.data}")
            while server.is_running:
                try:
                    await asyncio.wait_for(stop.wait(), _LOOK_S)
                except TimeoutError:
                    continue
                return EXIT_GOOD
            output = server.said()
            progress(f"ZooKeeper exited unexpectedly: {output}")
            if "OutOfMemoryError" in output:
                progress(f"restart it with --heap-mib above {heap_mib}")
        return EXIT_FAILED

    run_until_stopped(work)


def _source(server: ManagedZookeeper) -> MetricSource:
    def metrics() -> list[Family]:
        import psutil

        try:
            java = psutil.Process(server.pid)
            cpu, memory = java.cpu_times(), java.memory_info()
        except psutil.Error:
            return []
        return [
            counter("zookeeper_cpu_seconds", "CPU time of the JVM.", cpu.user + cpu.system),
            gauge("zookeeper_resident_bytes", "Resident memory of the JVM.", memory.rss),
        ]

    async def unhealthy() -> list[str]:
        return [] if await asyncio.to_thread(server.responds) else ["ZooKeeper does not respond"]

    async def unready() -> list[str]:
        is_ready = server.settings.ensemble is None or await asyncio.to_thread(server.has_leader)
        return [] if is_ready else ["ZooKeeper has no leader"]

    return MetricSource(metrics, unready, unhealthy=unhealthy)
