"""An ingest gives the views their zone, their shifts and their gaps."""

from contextlib import closing
from datetime import date, datetime

import pytest
from click.testing import CliRunner
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder
from lake_harness.sql_service import fetch, serving

from orderwire.cli.ingest import command
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.pipeline.views import accounts


def test_the_views_follow_the_ingests_settings_and_its_account(servers, tmp_path, monkeypatch):
    reads, read = [], accounts.table_report
    monkeypatch.setattr(accounts, "table_report", lambda *given: reads.append(1) or read(*given))
    period = "SELECT day, shift, shift_start FROM plant_last"
    with closing(Plant(servers, tmp_path, "typed")) as plant, serving(tmp_path) as service:
        recorder = Recorder(plant)
        recorder.write(*range(1, 11), *range(20, 31))  # from 22:13:21 on 14 November, in UTC
        recorder.announce(30, 30)
        plant.ingest(payload_format="tags", time_zone="Asia/Tokyo", shifts=["6:00", "Night=22:00"])
        with service.connect() as client:
            assert fetch(client, period) == [
                (date(2023, 11, 15), "06:00", datetime(2023, 11, 14, 21))
            ]
            assert fetch(client, "SELECT state, messages FROM plant_gaps") == [("lost", 9)]
            held = "SELECT number FROM plant_held WHERE day = '2023-11-15' AND seconds > 0.5"
            assert sorted({n for (n,) in fetch(client, held)}) == [*range(1, 10), *range(20, 31)]
            assert len(reads) == 1
            recorder.announce(32, 32)
            plant.ingest(payload_format="tags")
            assert fetch(client, "SELECT sum(messages) FROM plant_gaps") == [(11,)]
            assert fetch(client, period)[0][1] == "06:00"
            plant.ingest(payload_format="tags", time_zone="UTC", shifts="")
            assert fetch(client, period) == [(date(2023, 11, 14), None, datetime(2023, 11, 14))]
    CLIENTS.sweep(0)


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("--format tags --shifts 24:00", "invalid shift '24:00'"),
        ("--format tags --shifts A=6:00 --shifts 06:00", "two shifts start at 06:00"),
        ("--format json --shifts 06:00", "--shifts needs --format tags"),
    ],
)
def test_wrong_shifts_are_refused(options, problem):
    given = f"--bootstrap 127.0.0.1:1 --topic a --table plant {options}"
    result = CliRunner().invoke(command, given.split())
    assert (result.exit_code, problem in result.output) == (2, True)
