"""Recording while certificates are outside their validity period, and uploading after that."""

import asyncio
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.request
from types import SimpleNamespace

import pytest
from broker_harness.persistent_topics import data, persistent
from click.testing import CliRunner
from discovered import domain, in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Credentials, Fifo, MembershipLostError, Participant, PersistenceError, Topic
from orderwire.cli.main import main
from orderwire.cli.shell.running import run_until_stopped
from orderwire.messaging.discovery import late_join
from orderwire.net import client_files, renewal
from orderwire.net.security import authority
from orderwire.net.security.authority import Authority
from orderwire.server.broker import BrokerProcess
from orderwire.spool import watch
from orderwire.spool.upload import appender

pytestmark = pytest.mark.network


@pytest.fixture
def ca(tmp_path, monkeypatch):
    for module, interval in (
        (renewal, "CHECK_S"),
        (client_files, "CHECK_S"),
        (appender, "CERTIFICATES_S"),
        (watch, "PROBE_S"),
        (late_join, "PAUSE_S"),
        (late_join, "REFUSED_S"),
    ):
        monkeypatch.setattr(module, interval, 0.05)
    return Authority.create(tmp_path / "keys")


def load(ca, name, **options):
    cert, key = ca.issue(name, **options)
    return Credentials.load(cert=cert, key=key, ca=ca.ca)


def get(participant, path):
    try:
        response = urllib.request.urlopen(f"http://{participant.http}{path}", timeout=DEADLINE_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.read().decode()


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """A broker with TLS, its CA, and the certificate of that CA from before its renewal."""
    folder = tmp_path_factory.mktemp("secured")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(authority, "CA_DAYS", -0.5)
        patch.setattr(authority, "require_current", lambda *_: None)
        ca = Authority.create(folder / "keys")
    cert, key = ca.issue("server")
    expired = shutil.copy(ca.ca, folder / "expired.pem")
    ca.renew_all()
    options = f"--tls-cert={cert}", f"--tls-key={key}"
    with BrokerProcess.start(folder / "data", *options, tied=True) as broker:
        yield broker.address, ca.ca, expired


@pytest.mark.parametrize("spooled", [True, False])
@in_a_loop
async def test_kafka_clients_use_a_renewed_file_without_a_restart(
    ca, secured, tmp_path, name, spooled
):
    address, current, expired = secured
    trusted = shutil.copy(expired, tmp_path / "ca.pem")
    async with Participant(
        "r1",
        members=free_members("r1"),
        brokers=address,
        broker_config={"security.protocol": "SSL", "ssl.ca.location": str(trusted)},
        spool=tmp_path / "spool" if spooled else None,
        http="127.0.0.1:0",
    ) as robot:
        writer = robot.writer(persistent(name))
        writer.write(b"before")
        await until(lambda: "certificate verify failed" in "".join(robot.unready()))
        assert (await asyncio.to_thread(get, robot, "/readyz")).count("ca.pem expired on") == 1
        assert f'seconds{{file="{trusted}"}} -' in await asyncio.to_thread(get, robot, "/metrics")
        if spooled:
            await robot.flush_spool(DEADLINE_S)
            assert any("ca.pem expired on" in each for each in robot.spool.problems)
        shutil.copy(current, trusted)
        writer.write(b"after")
        await robot.flush(DEADLINE_S)
        await until(lambda: not robot.unready())
    shutil.copy(expired, trusted)
    config = {"security.protocol": "SSL", "ssl.ca.location": str(trusted)}
    members = free_members("ben")
    async with Participant("ben", members=members, brokers=address, broker_config=config) as ben:
        reader = ben.reader(persistent(name), start="earliest")
        await until(lambda: ben._brokers.failing)
        shutil.copy(current, trusted)
        assert await data(reader, 2) == [b"before", b"after"]


@pytest.mark.parametrize("expired", ["server", "r1"])
@in_a_loop
async def test_a_robot_records_and_joins_after_the_renewal(
    ca, orderwire_broker, tmp_path, name, caplog, expired
):
    days = {"server": 9, "r1": 9, "ben": 9, expired: -0.5}
    held = {each: load(ca, each, days=days[each]) for each in days}
    async with (
        domain("default", 256, held["server"]) as server,
        Participant(
            "r1",
            bootstrap=server,
            credentials=held["r1"],
            brokers=orderwire_broker,
            spool=tmp_path / "spool",
        ) as robot,
    ):
        writer = robot.writer(persistent(name))
        writer.write(b"before")
        await robot.flush_spool(DEADLINE_S)
        assert "expired" in caplog.text
        await until(lambda: "expired" in "".join(robot.unready()))
        ca.renew_all()
        await until(lambda: not robot.unready())
        async with Participant("ben", bootstrap=server, credentials=held["ben"]) as ben:
            reader = ben.reader(Topic(name, Fifo()))
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"after")
            assert await data(reader, 1) == [b"after"]


@in_a_loop
async def test_a_renewed_fleet_loses_no_sample_when_its_old_certificates_expire(
    ca, monkeypatch, caplog
):
    held = {each: load(ca, each, days=2) for each in ("server", "ana", "ben")}
    async with (
        domain("default", 16, held["server"]) as server,
        Participant("ana", bootstrap=server, credentials=held["ana"]) as ana,
        Participant("ben", bootstrap=server, credentials=held["ben"]) as ben,
    ):
        topic = Topic("plans", Fifo())
        reader, writer = ben.reader(topic), ana.writer(topic)
        await writer.wait_matched(1, DEADLINE_S)
        assert CliRunner().invoke(main, ["certs", str(ca.ca.parent), "--renew"]).exit_code == 0
        await until(lambda: all(each.server.renewed for each in held.values()))
        for receiver in ("ana", "ben"):
            await until(lambda: held[receiver].server.files._peer_renewals)  # noqa: B023
        later = SimpleNamespace(time=lambda: time.time() + 3 * 86_400, monotonic=time.monotonic)
        monkeypatch.setattr(renewal, "time", later)
        number, left = 0, 20
        while left:
            writer.write(b"%d" % number)
            assert await data(reader, 1) == [b"%d" % number]
            number, left = number + 1, left - ("closing a connection" in caplog.text)
            await asyncio.sleep(0.01)
        async with Participant("ben-2@ben", bootstrap=server, credentials=held["ben"]) as newcomer:
            await newcomer.writer(topic).wait_matched(1, DEADLINE_S)
            await newcomer.reader(topic, own=False).wait_matched(1, DEADLINE_S)
            assert len(newcomer.connected) == 2
        assert (await ana.flush(DEADLINE_S), ana.unready()) == ({}, [])


def options_of(ca, name):
    cert, key = ca.issue(name, days=-0.5)
    return [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={ca.ca}"]


def test_pub_spools_with_an_expired_certificate(ca, tmp_path):
    (nowhere,) = free_members("server").values()
    command = ["pub", "pos", "sample-17", "--durability=persistent", f"--address={nowhere}"]
    command += [f"--spool={tmp_path / 'spool'}", *options_of(ca, "r1")]
    result = subprocess.run(
        [sys.executable, "-m", "orderwire", *command],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert (result.returncode, "r1.pem expired on" in result.stderr) == (0, True), result.stderr
    files = [each for each in (tmp_path / "spool").rglob("*") if each.is_file()]
    assert any(b"sample-17" in each.read_bytes() for each in files)


@pytest.mark.parametrize("command", [["sub", "pos"], ["bootstrap"], ["channel"], ["up"], ["web"]])
def test_other_commands_exit_with_a_status_that_is_restarted(ca, command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (nowhere,) = free_members("server").values()
    where = "--address" if command[0] in ("sub", "web") else "--listen"
    result = CliRunner().invoke(main, [*command, f"{where}={nowhere}", *options_of(ca, "r1")])
    assert (result.exit_code, "r1.pem expired on" in result.output) == (1, True), result.output


@pytest.mark.parametrize("error", [MembershipLostError, PersistenceError])
def test_an_error_that_can_pass_is_no_usage_error(error):
    async def work(stop):
        raise error("for now")

    with pytest.raises(SystemExit, match="1"):
        run_until_stopped(work)
