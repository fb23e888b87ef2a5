"""Participants keep their guarantees in a few rounds of `orderwire chaos --workload pubsub`."""

import json

import pytest
from click.testing import CliRunner

from orderwire.cli.main import main


@pytest.mark.serial
@pytest.mark.network
def test_plain_and_encrypted_rounds_are_valid(tmp_path):
    options = ["--workload=pubsub", "--rounds=4", "--seed=48208", "--json", f"--data={tmp_path}"]
    done = CliRunner().invoke(main, ["chaos", *options])
    assert done.exit_code == 0, done.output
    report = json.loads(done.stdout)
    assert (report["verdict"], report["rounds"], report["encrypted_rounds"]) == ("VALID", 4, 2)
    names = ["delivered", "replayed", "replies", "large_deliveries", "shared_memory_views"]
    names += ["network_rounds", "local_rounds", "mixed_rounds", "local_links", "predicted_messages"]
    names += ["reopened_readers", "holding_readers", "transfers", "following_readers", "namesakes"]
    assert [name for name in names if not report["exercised"][name]] == []
