"""`orderwire doctor`: find common mistakes in an installation, its certificates and its network."""

import asyncio
import logging
from collections import Counter

import click
import msgspec

from orderwire.base.extras import optional_imports
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, emit, emit_json, escape_controls
from orderwire.cli.shell.running import run_until_stopped
from orderwire.net.waiting import first_of
from orderwire.records.rights import VALID_NAME
from orderwire.server.doctor.certificates import check_certificates
from orderwire.server.doctor.clocks import check_clock
from orderwire.server.doctor.dds import check_dds
from orderwire.server.doctor.findings import Finding
from orderwire.server.doctor.installation import check_installation
from orderwire.server.doctor.network import check_addresses, check_network, check_ports

_UNUSED = (
    *("order_name", "lifetime_ms", "domain", "group", "relay"),
    *("trace_path", "run", "inputs_path", "http"),
)
"""Accepted, so that the options of `orderwire sub` can be passed unchanged."""


@click.command(cls=SectionedCommand, epilog="Example:  orderwire doctor --address plant:9092")
@click.option(
    "--join",
    is_flag=True,
    help="Check the participants that a program finds without arguments: those of "
    "$ORDERWIRE_ADDRESS, or else of this machine.",
)
@click.option(
    "--port",
    "ports",
    multiple=True,
    metavar="[HOST:]PORT",
    help="Check that a server could listen here, for TCP and UDP. Repeatable.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="NAME",
    help="Check that --tls-cert is valid for a server of this name or address. Repeatable.",
)
@click.option(
    "--role",
    type=click.Choice(["bridge", "ingest"]),
    help="With --brokers: whose rights the login needs. Default: a bridge's if it may write.",
)
@click.option("--prefix", help="The bridge's --prefix. Default: the login's name.")
@click.option(
    "--kafka-topic",
    "kafka_topics",
    multiple=True,
    help="A Kafka topic that it writes or ingests. Default: those that the log shows. Repeatable.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(0.1, 600),
    default=5.0,
    help="Seconds to wait for each service or peer.",
)
@click.option("--strict", is_flag=True, help="Exit with status 1 for warnings too.")
@json_option("Print the findings as JSON.")
@joins_group(None)
def command(
    joining: Joining,
    join: bool,
    ports: tuple[str, ...],
    hosts: tuple[str, ...],
    timeout_s: float,
    strict: bool,
    as_json: bool,
    role: str | None = None,
    prefix: str | None = None,
    kafka_topics: tuple[str, ...] = (),
) -> None:
    """Check this installation, and say how to fix each problem.

    Without arguments it contacts nothing. With --join or a discovery option, it joins the domain
    briefly, as a participant without topics, and checks the path to each peer, the peers' versions
    and their QoS. With --brokers, it logs in and tests the ACLs, without writing anything. Exit
    status is 1 if there is a problem.
    """
    if (role or prefix or kafka_topics) and not joining.brokers:
        raise click.UsageError("--role, --prefix and --kafka-topic require --brokers")
    for topic in kafka_topics:
        if not VALID_NAME.fullmatch(topic):
            raise click.UsageError(f"--kafka-topic {topic!r}: expected a name such as fleet.r1")
    if hosts and joining.tls_cert is None:
        raise click.UsageError("--host requires --tls-cert")
    for member in joining.members:
        if "=" not in member:
            raise click.UsageError(f"--member {member!r}: expected NAME=HOST:PORT")
    logging.getLogger("orderwire").addHandler(logging.NullHandler())  # the findings repeat its log
    joining = msgspec.structs.replace(joining, trace_path=None, inputs_path=None, http=None)

    def check_login(servers: str) -> list[Finding]:
        try:
            with optional_imports("persistent"):
                from orderwire.server.doctor.brokers import check_brokers
        except ImportError as error:
            return [Finding("login", "warning", "the login was not tested", str(error))]
        source = prefix and prefix.strip("/")
        config = joining.client_config
        return list(check_brokers(servers, config, role, source, kafka_topics, timeout_s))

    async def work(stop: asyncio.Event) -> int:
        findings: list[Finding] = []

        def add(finding: Finding) -> None:
            findings.append(finding)
            if not as_json:
                _show(finding)

        async def check() -> None:
            at_ports = await check_ports(ports)
            certificates = list(check_certificates(joining, hosts))
            local = *check_installation(), check_clock(), *check_dds()
            for finding in (*local, *at_ports, *certificates):
                add(finding)
            usable = all(each.status != "problem" for each in certificates)
            if joining.brokers and await check_addresses(joining.brokers, add, timeout_s):
                for finding in await asyncio.to_thread(check_login, joining.brokers):
                    add(finding)
            await check_network(joining, add, join=join, usable=usable, timeout_s=timeout_s)

        await first_of(check(), stop.wait())
        if stop.is_set():
            raise InterruptedError("interrupted before all checks had run")
        counts = Counter(each.status for each in findings)
        problems, warnings = counts["problem"], counts["warning"]
        if as_json:
            emit_json({"problems": problems, "warnings": warnings, "findings": findings})
        else:
            emit(f"\nproblems: {problems}, warnings: {warnings}")
        return EXIT_FAILED if problems or (strict and warnings) else EXIT_GOOD

    run_until_stopped(work)


for _option in command.params:
    if isinstance(_option, click.Option) and _option.name in _UNUSED:
        _option.hidden = True
    elif isinstance(_option, click.Option) and _option.name == "me":
        _option.help = "Participant name to check against --tls-cert, and to join with."


def _show(finding: Finding) -> None:
    status = finding.status.upper() if finding.status == "problem" else finding.status
    emit(f"{status:<9}{finding.check:<13}{escape_controls(finding.message)}")
    if finding.remedy:
        emit(f"{'':22}Remedy: {escape_controls(finding.remedy)}")
