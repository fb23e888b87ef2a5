"""The example alert rules, evaluated by promtool on series that have outages."""

import json
import subprocess

import pytest
from bridge_harness.processes import program
from snippets import ROOT

pytestmark = pytest.mark.needs("prometheus")


DAY_S = 86_400
STOPPED = 'orderwire_fleet_source_state{source="r1",state="stopped"}'
COUNTERS = {
    "SamplesLost": 'orderwire_fleet_lost_samples_total{source="r1"}',
    "RecordingInterrupted": 'orderwire_fleet_unknown_gaps_total{source="r1"}',
    "DeadLetters": 'orderwire_ingest_dead_letters_total{table="t"}',
    "BridgeDrops": 'orderwire_bridge_dropped_messages_total{reason="lost"}',
    "CompactionFails": "orderwire_compaction_failures_total",
}


@pytest.fixture
def check(tmp_path):
    def check(step, series, *periods):
        """A period has its length, its end, and all alerts that fire in it."""
        firing = 'ALERTS{alertstate="firing",alertname!~"FleetUnreadable|DevicesUnwatched"}'
        queries = [
            {
                "expr": f"group by (alertname) (count_over_time({firing}[{length}]))",
                "eval_time": end,
                "exp_samples": [{"labels": f'{{alertname="{it}"}}', "value": 1} for it in alerts],
            }
            for length, end, alerts in periods
        ]
        inputs = [{"series": name, "values": values} for name, values in series.items()]
        case = {"interval": step, "input_series": inputs, "promql_expr_test": queries}
        files = [str(each) for each in ROOT.glob("src/orderwire/cli/init/prometheus/*.yml")]
        test = {"rule_files": files, "evaluation_interval": step, "tests": [case]}
        (path := tmp_path / "test.yml").write_text(json.dumps(test))
        done = subprocess.run([program("promtool"), "test", "rules", path], capture_output=True)
        assert done.returncode == 0, (done.stdout + done.stderr).decode()

    return check


def test_a_suspended_table_raises_an_alert(check):
    series = {"orderwire_ingest_suspended_tables": "0x10 1x10"}
    check("1m", series, ("10m", "10m", []), ("5m", "20m", ["TablesSuspended"]))


def counters(values):
    return dict.fromkeys(COUNTERS.values(), values)


@pytest.mark.parametrize("outage", ["stale", "stale _x11"], ids=["10 minutes", "2 hours"])
def test_an_outage_of_the_metrics_repeats_no_alert_and_hides_none(check, outage):
    check("10m", counters(f"3x12 {outage} 3x24"), ("4h", "6h", []))
    check("10m", counters(f"3x12 {outage} 4x24"), ("4h", "6h", COUNTERS), ("10m", "6h", []))


def test_a_counter_that_first_appears_with_losses_raises_its_alert(check):
    check("10m", counters("_x2 3x4"), ("1h", "1h", COUNTERS))


def test_an_old_loss_is_not_new_after_a_long_outage(check):
    series = {
        COUNTERS["SamplesLost"]: "3 stale _x4 3x2",
        'orderwire_fleet_last_loss_timestamp_seconds{source="r1"}': "0 stale _x4 0x2",
    }
    check("6h", series, ("1d", "2d", []))


def stopped(**more):
    """Return ten days of a stopped robot, in steps of 6 hours."""
    values = {"fleet_source_up": "0x40", "fleet_status_age_seconds": f"0+{DAY_S // 4}x40", **more}
    series = {f'orderwire_{name}{{source="r1"}}': each for name, each in values.items()}
    return series | {STOPPED: "1x40"}


def test_a_switched_off_robot_raises_an_alert_after_a_long_weekend(check):
    series = stopped(fleet_source_switched_off="1x40")
    check("6h", series, ("4d", "4d", []), ("1h", "5d", ["SourceStopped"]))


def test_a_planned_pause_delays_the_alert_but_not_that_of_a_backlog(check):
    series = stopped(
        fleet_source_switched_off="1x16 0x23",
        lake_source_paused="_x17 1x15",
        fleet_backlog_samples="9x40",
        fleet_backlog_age_seconds=f"1+{DAY_S // 4}x40",
    )
    after = "BacklogStranded", "SourceStopped"
    check("6h", series, ("4d", "4d", []), ("8d", "8d", after[:1]), ("1h", "9d", after))


def test_switching_off_does_not_end_the_alert_of_an_old_backlog(check):
    ages = f"7200+{DAY_S // 4}x40"
    series = stopped(fleet_source_switched_off="1x40", fleet_backlog_age_seconds=ages)
    check("6h", series, ("1h", "1d", ["SpoolBehind"]))


def test_outages_of_the_metrics_do_not_postpone_the_alert_of_a_stop(check):
    series = stopped() | {STOPPED: "1 1 stale 1 1 stale 1 1"}
    check("6h", series, ("2d", "2d", ["SourceStopped"]))
