"""The logins that changed between a backup and its restore."""

import asyncio
import json
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from orderwire.broker.coordination.directory import DirectoryRecord
from orderwire.broker.coordination.layout import USERS
from orderwire.broker.security.credentials import Credential, Mechanism
from orderwire.broker.security.guard import SecuritySettings
from orderwire.broker.security.listed import revoke_listed_password
from orderwire.broker.server.server import BrokerServer
from orderwire.broker.storage.files import write_record
from orderwire.broker.storage.restored_logins import (
    LOGINS_FILE,
    REFUSED_MAX,
    LoginChange,
    RestoredLogins,
)
from orderwire.cli.fleet import command

pytestmark = pytest.mark.network
SCRAM = Mechanism.SCRAM_SHA_256


def entry(password):
    return {SCRAM.value: Credential.from_password(SCRAM, password, b"salt").to_text()}


def run(data, users=None, *, listed=None, revoked=(), tried=()):
    """Run a broker, change its users, fail some logins, and return its warnings."""

    async def work():
        security = SecuritySettings(mechanisms=(SCRAM, Mechanism.PLAIN), authorize=True)
        server = await BrokerServer.start(data, security=security)
        try:
            await server.set_users(listed or {})
            guard = server.broker.guard
            for name, password in (users or {}).items():
                guard.store.put_user(name, entry(password), lambda refusal: None)
            for name in revoked:
                texts = dict(guard.accounts.stored[name])
                revoke_listed_password(texts)
                kept = {key: text for key, text in texts.items() if "SCRAM" not in key}
                guard.store.put_user(name, kept, lambda refusal: None)
            for mechanism, name in tried:
                fail_login(server.login(), mechanism, name)
            return "\n".join(server.security_warnings)
        finally:
            await server.close()

    return asyncio.run(work())


def fail_login(login, mechanism, name):
    login.handshake(mechanism)
    if mechanism == "PLAIN":
        login.authenticate(f"\0{name}\0wrong".encode())
        login.checked(is_right=False)
    else:
        login.authenticate(f"n,,n={name},r=nonce".encode())
        login.authenticate(b"c=biws,r=nonce,p=" + b"A" * 43 + b"=")


def listing(data, *options, status=0):
    result = CliRunner().invoke(command, ["restored", f"--data={data}", *options])
    assert result.exit_code == status, result.output
    return result.output


def changes(data, *options):
    found = json.loads(listing(data, "--json", *options))
    return {key: found[key] for key in ("revoked", "enrolled", "replaced", "refused") if found[key]}


@pytest.fixture
def broker(tmp_path):
    """A restored directory of `up`, next to the one that it replaced."""
    broker = tmp_path / "data/broker-0"
    run(broker, {"kept": "1", "stolen": "1", "renewed": "1"}, listed={"admin": "1"})
    subprocess.run("tar --exclude=reserve -cf b.tar data", shell=True, check=True, cwd=tmp_path)
    listed = {"admin": "1", "hired": "1", "left": "1"}
    run(broker, {"fleet/r7": "1", "renewed": "2"}, listed=listed, revoked=["stolen", "left"])
    subprocess.run("mv data data.17 && tar -xpf b.tar", shell=True, check=True, cwd=tmp_path)
    return broker


def test_the_replaced_directory_shows_what_changed_until_each_is_dealt_with(broker):
    warnings = run(broker, listed={"admin": "1", "hired": "1", "left": "1"})
    assert "'left', 'stolen': revoked since the backup and valid again" in warnings
    assert "'fleet/r7': created since the backup and now unknown" in warnings
    expected = {"revoked": ["left", "stolen"], "enrolled": ["fleet/r7"], "replaced": ["renewed"]}
    assert changes(broker.parent) == changes(broker) == expected
    run(broker, {"fleet/r7": "3", "renewed": "3"}, revoked=["stolen", "left"])
    assert "no login needs attention" in listing(broker.parent)
    assert "login" not in run(broker)


def test_without_that_directory_the_refused_logins_are_listed(broker, tmp_path):
    moved = (tmp_path / "data.17").rename(tmp_path / "elsewhere")
    tried = [(SCRAM.value, "fleet/r7"), ("PLAIN", "renewed"), ("PLAIN", "\x1b[2J")]
    assert "revoked ones are valid again" in run(broker, tried=tried)
    assert changes(broker.parent) == {"refused": ["fleet/r7", "renewed"]}
    assert "check which of them you revoked after the backup:\n  'admin'" in listing(broker.parent)
    assert changes(broker.parent, f"--replaced={moved}")["revoked"] == ["stolen"]
    run(broker, {"fleet/r7": "3"})
    assert changes(broker.parent) == {"refused": ["renewed"]}


def test_a_flood_of_names_is_bounded(broker):
    run(broker, tried=[("PLAIN", f"n{number}") for number in range(REFUSED_MAX + 50)])
    assert len(RestoredLogins.read(broker).changes({}, []).popitem()[1]) == REFUSED_MAX
    assert f"only the first {REFUSED_MAX} names" in listing(broker)


def test_other_directories_are_refused(broker, tmp_path):
    assert "records no restore" in listing(broker, status=1)
    run(broker)
    shutil.rmtree(tmp_path / "data.17")
    run(tmp_path / "data.other/broker-0", {"stranger": "1"})
    assert changes(broker) == {}
    assert "different deployments" in listing(broker, f"--replaced={tmp_path}/data.other", status=2)
    assert "is not the --data" in listing(broker / "topics", status=2)


def test_a_cluster_member_is_compared_with_its_own_earlier_directory(tmp_path):
    def member(name, node, users):
        (directory := tmp_path / name).mkdir()
        (directory / "broker.json").write_text("{}")
        security = {f"{USERS}/{user}": json.dumps(entry("1")).encode() for user in users}
        write_record(directory, DirectoryRecord(cluster_id="c", node_id=node, security=security))
        return directory

    RestoredLogins.begin(restored := member("broker", 1, ["stolen"]), 0)
    member("broker.old", 1, ["fleet%2Fr7"])
    member("broker-2", 2, ["other"])
    assert changes(restored) == {"revoked": ["stolen"], "enrolled": ["fleet/r7"]}


def test_version_1_of_the_file_is_read(tmp_path):
    shutil.copy(Path(__file__).parents[2] / "compat/restored-logins-1.json", tmp_path / LOGINS_FILE)
    found = RestoredLogins.read(tmp_path).changes({"stolen": entry("1")}, [{}])
    assert found == {LoginChange.REVOKED: ["stolen"], LoginChange.REFUSED: ["fleet/r7"]}
