"""What `orderwire chaos` refuses."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from orderwire.cli.main import main


def test_slow_disk_without_strace_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    done = CliRunner().invoke(main, ["chaos", "--fault=slow-disk", f"--data={tmp_path / 'c'}"])
    assert done.exit_code == 1
    assert "slow-disk: it needs strace" in done.output


def test_a_folder_in_use_is_refused(tmp_path: Path) -> None:
    (tmp_path / "old").touch()
    done = CliRunner().invoke(main, ["chaos", f"--data={tmp_path}"])
    assert done.exit_code == 2
    assert "is not empty" in done.output


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--workload=pubsub", "--mode=active-standby"], "--mode needs --workload broker"),
        (["--encryption=on"], "--encryption needs --workload pubsub"),
        (["--fault=fork"], "the broker workload has no fault fork"),
        (["--workload=pubsub", "--fault=torn-tail"], "the pubsub workload has no fault torn-tail"),
    ],
)
def test_options_of_the_other_workload_are_refused(options: list[str], message: str) -> None:
    done = CliRunner().invoke(main, ["chaos", *options])
    assert done.exit_code == 2
    assert message in done.output


def test_unavailable_network_faults_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.which", lambda name, path: None)
    done = CliRunner().invoke(main, ["chaos", "--workload=pubsub", "--fault=cut"])
    assert done.exit_code == 1
    assert "skipping the fault cut: unshare, nsenter, ip, nft, tc not found" in done.output
    assert "none of the requested faults is available" in done.output
