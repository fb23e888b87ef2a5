"""Commands refuse remote URLs, accept file:// URLs, and overwrite nothing unless asked."""

import socket
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from loopback import free_members

from orderwire.base.paths import UnsupportedLocationError, local_path
from orderwire.cli.main import main
from orderwire.messaging.recording import Recording

ALONE = "--me=a --member=a=127.0.0.1:0 --seconds=0.01"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def run(line: str) -> Result:
    return CliRunner().invoke(main, line.split())


def existing_file(name: str) -> Path:
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("mine")
    return path


@pytest.mark.parametrize(
    ("given", "path"),
    [
        ("a%20b", "a%20b"),
        ("run:1/lake", "run:1/lake"),
        ("file:///a%20b/%C3%A9", "/a b/é"),
        ("FILE://localhost/a#b", "/a#b"),
        (Path("file:///a"), "/a"),
    ],
)
def test_local_locations(given: str | Path, path: str) -> None:
    assert local_path(given) == Path(path)


@pytest.mark.parametrize("given", ["gs://b", "hdfs:///a", "dbfs:/a", Path("s3://b"), "file://h/a"])
def test_other_locations_are_refused(given: str | Path) -> None:
    with pytest.raises(UnsupportedLocationError):
        local_path(given)


@pytest.mark.parametrize(
    "line",
    [
        "ingest --lake",
        "metrics trace --lake",
        "audit trace --violations",
        "sim run s000-small --out",
        "lab plot s000-fig4 --folder",
        "topic write t --file",
        f"record {ALONE}",
        f"record {ALONE} r.arrow --trace",
        f"record {ALONE} r.arrow --inputs",
    ],
)
def test_commands_refuse_remote_urls(line: str, tmp_path: Path) -> None:
    result = run(f"{line} gs://bucket/x.arrow")
    assert result.exit_code == 2
    assert "gs:// locations are not supported" in result.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("line", "file"),
    [
        (f"record {ALONE} old.arrow", "old.arrow"),
        (f"record {ALONE} new.arrow --trace old.arrow", "old.arrow"),
        ("topic read t --bootstrap 127.0.0.1:0 --out old", "old"),
        ("audit old.parquet --violations old.parquet", "old.parquet"),
        ("sim run s000-small --seeds 2 --out .", "s000-small/2/digest"),
        ("sim replay s000-small --seed 1 --out .", "s000-small/1/digest"),
        ("sim replay s000-small --seed 1 --record .", "1.jsonl"),
        ("lab run s000-fig4 --folder .", "s000-fig4/s000-fig4.png"),
    ],
)
def test_existing_output_is_kept(line: str, file: str) -> None:
    path = existing_file(file)
    result = run(line)
    assert (result.exit_code, path.read_text()) == (2, "mine")
    assert "already exists" in result.stderr


def test_a_recording_is_replaced_on_request_and_only_after_joining() -> None:
    path = existing_file("my talk.arrow")
    address = free_members("a")["a"]
    line = (
        f"record {path.absolute().as_uri()} --me=a --member=a={address} --seconds=.01 --overwrite"
    )
    with socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))):
        assert run(line).exit_code != 0
        assert path.read_text() == "mine"
    assert run(line).exit_code == 0
    assert Recording(path).table.num_rows == 0
