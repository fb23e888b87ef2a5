"""`orderwire certs`, and loading what it writes."""

from itertools import product

import pytest
from certificates import Authority
from click.testing import CliRunner

from orderwire import Credentials, LocalProtocolError, Participant
from orderwire.base.names import overlap
from orderwire.cli.main import main
from orderwire.messaging.permissions import allows
from orderwire.net.identity import Identity


def certs(*arguments):
    return CliRunner().invoke(main, ["certs", *map(str, arguments)])


def identity(keys, name):
    cert, key = keys / f"{name}.pem", keys / f"{name}.key"
    return Credentials.load(cert=cert, key=key, ca=keys / "ca.pem").identity


def test_later_calls_share_the_ca_and_keys_are_private(tmp_path):
    keys = tmp_path / "new folder" / "keys"
    assert certs(keys, "ana", "Zoë 1.5%").exit_code == 0
    assert certs(keys, "cam", "--publish=vidéo/**", "--publish=a=b,c", "--host=::1").exit_code == 0
    assert identity(keys, "Zoë 1.5%") == Identity("Zoë 1.5%")
    assert identity(keys, "cam") == Identity("cam", ("vidéo/**", "a=b,c"), ())
    assert [path.stat().st_mode & 0o777 for path in keys.glob("*.key")] == [0o600] * 4


def test_a_bad_request_changes_no_file(tmp_path):
    certs(tmp_path, "ana")
    (tmp_path / "ca.key").unlink()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    for argument, message in {
        "ana": "already exists",
        "CA": "not 'ca'",
        "../x": "without '/'",
        "--publish=a*": "whole levels",
        "--host=10.0.0.1:9092": "without a port",
        "--host=10.0.0.256": "IP address",
        "carl": "unencrypted key",
    }.items():
        result = certs(tmp_path, "ben", argument)
        assert (result.exit_code, message in result.output) == (2, True), result.output
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_an_expired_or_foreign_certificate_is_refused(tmp_path):
    ours, other = Authority(tmp_path, "ours"), Authority(tmp_path, "other")
    for (cert, key), message in (
        (ours.issue("old", days=-0.5), "old.pem expired on"),
        (other.issue("eve"), "eve.pem was not issued by the CA"),
    ):
        with pytest.raises(LocalProtocolError, match=message):
            Participant("old", credentials=Credentials.load(cert=cert, key=key, ca=ours.ca))


def test_a_misspelt_permission_denies():
    assert Identity.from_uris(["orderwire:pubish=a"]) == Identity(None, (), ())


def test_patterns_overlap_exactly_if_a_topic_matches_both():
    def paths(levels, longest):
        return ["/".join(p) for n in range(longest) for p in product(levels, repeat=n + 1)]

    patterns = [each for each in paths(("a", "b", "*", "**"), 3) if "**/**" not in each]
    matched = {p: {topic for topic in paths("ab", 5) if allows((p,), topic)} for p in patterns}
    for a, b in product(patterns, repeat=2):
        assert overlap(a, b) == bool(matched[a] & matched[b]), (a, b)
