"""ACLs are enforced or refused, a deleted user stays out, and the log's files are private."""

import os
import shutil
import socket
import stat
import struct
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner
from confluent_kafka import KafkaException, admin
from polling import DEADLINE_S

from orderwire.cli.main import main
from orderwire.net.addresses import split_address
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.network

RULE = admin.AclBinding(
    admin.ResourceType.TOPIC,
    "fleet",
    admin.ResourcePatternType.LITERAL,
    "User:eve",
    "*",
    admin.AclOperation.READ,
    admin.AclPermissionType.DENY,
)


def users_file(folder, **passwords):
    path = folder / "users.txt"
    path.touch(0o600)
    path.write_text("".join(f"{name}={password}\n" for name, password in passwords.items()))
    return f"--users={path}"


def broker(folder, *options, **passwords):
    users = users_file(folder, admin="word", **passwords)
    mechanisms = "--sasl=SCRAM-SHA-256", "--sasl=PLAIN", "--insecure"
    return BrokerProcess.start(folder / "data", users, *mechanisms, *options)


def administer(address, method, subjects):
    login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "admin", "sasl.password": "word"}
    client = admin.AdminClient(
        {"bootstrap.servers": address, "security.protocol": "SASL_PLAINTEXT", **login}
    )
    try:
        return [each.result(DEADLINE_S) for each in getattr(client, method)(subjects).values()]
    finally:
        del client


def delete(address, user):
    mechanisms = admin.ScramMechanism.SCRAM_SHA_256, admin.ScramMechanism.SCRAM_SHA_512
    for mechanism in mechanisms:
        deletion = admin.UserScramCredentialDeletion(user, mechanism)
        administer(address, "alter_user_scram_credentials", [deletion])


def error_of(connection, key, version, body=b""):
    """Send a request, and return the error code that begins its response; None if it is closed."""
    request = struct.pack(">hhih", key, version, 0, 0) + body
    try:
        connection.sendall(struct.pack(">i", len(request)) + request)
        with connection.makefile("rb") as file:
            response = file.read(int.from_bytes(file.read(4)))
    except ConnectionError:
        return None
    return int.from_bytes(response[4:6]) if response else None


@contextmanager
def logging_in(address, mechanism, message):
    """Yield a connection that has sent its first SASL message, or None if that is refused."""
    with socket.create_connection(split_address(address), DEADLINE_S) as connection:
        assert error_of(connection, 17, 1, struct.pack(">h", len(mechanism)) + mechanism) == 0
        error = error_of(connection, 36, 0, struct.pack(">i", len(message)) + message)
        yield connection if error == 0 else None


def logs_in(address, user, password):
    with logging_in(address, b"PLAIN", f"\0{user}\0{password}".encode()) as connection:
        return connection is not None


def log_of(folder):
    return "".join(path.read_text() for path in folder.glob("*.log"))


def test_an_acl_is_refused_without_authorize_and_stored_ones_are_reported(tmp_path):
    with broker(tmp_path, "--authorize", "--super-user=User:admin", eve="old") as running:
        administer(running.address, "create_acls", [RULE])
    assert "--authorize" not in log_of(tmp_path)
    with broker(tmp_path, eve="old") as running, pytest.raises(KafkaException) as refusal:
        administer(running.address, "create_acls", [RULE])
    assert refusal.value.args[0].name() == "SECURITY_DISABLED"
    assert "the stored ACLs are not enforced" in log_of(tmp_path)


def test_deleting_a_user_closes_only_its_connections(tmp_path):
    with (
        broker(tmp_path, eve="old") as running,
        logging_in(running.address, b"PLAIN", b"\0admin\0word") as other,
        logging_in(running.address, b"PLAIN", b"\0eve\0old") as complete,
        logging_in(running.address, b"SCRAM-SHA-256", b"n,,n=eve,r=nonce") as half_way,
    ):
        delete(running.address, "eve")
        assert [error_of(each, 18, 0) for each in (other, complete, half_way)] == [0, None, None]


def test_the_users_file_does_not_restore_a_revoked_password(tmp_path):
    with broker(tmp_path, eve="old", ben="word") as running:
        delete(running.address, "eve")
    with broker(tmp_path, eve="old") as running:
        assert not logs_in(running.address, "eve", "old")
    assert "does not restore the deleted credentials of 'eve'" in log_of(tmp_path)
    assert "can still log in: 'ben'; run `orderwire fleet revoke" in log_of(tmp_path)


def test_a_stored_revocation_holds_until_the_file_has_a_new_password(tmp_path):
    (tmp_path / "data").mkdir()
    shutil.copy(Path(__file__).with_name("revoked-1.json"), tmp_path / "data/security.json")
    with broker(tmp_path, eve="old", ben="new") as running:  # both were revoked with "old"
        assert not logs_in(running.address, "eve", "old")
        assert logs_in(running.address, "ben", "new")


def test_up_warns_of_several_administrators_and_keeps_its_data_private(tmp_path):
    data, users = tmp_path / "data", users_file(tmp_path, admin="word", eve="old")
    options = f"--data={data}", users, "--listen=127.0.0.1:0", "--no-web", "--end-with-input"
    with subprocess.Popen(
        [sys.executable, "-m", "orderwire", "up", *options],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        umask=0o022,
        env=os.environ | {"ORDERWIRE_RUNTIME_DIR": str(tmp_path)},
    ) as up:
        assert up.stdout.readline().startswith("export")
        _, errors = up.communicate(timeout=DEADLINE_S)
    assert [stat.S_IMODE(each.stat().st_mode) for each in (data, data / "broker-0")] == [0o700] * 2
    assert "every user can read, change and delete all topics and users" in errors


def test_up_refuses_to_enforce_acls_without_an_administrator(tmp_path):
    users = users_file(tmp_path, eve="old")
    for options, message in (
        (["--authorize"], "--authorize requires --users"),
        ([users, "--super-user=User:eve"], "--super-user requires --authorize"),
        ([users, "--authorize"], "does not list User:admin"),
    ):
        result = CliRunner().invoke(main, ["up", f"--data={tmp_path / 'data'}", *options])
        assert (result.exit_code, message in result.output) == (2, True), result.output
