"""What ordinary days do to a fleet on a team's own engines. The disruptions overlap."""

from concurrent.futures import ThreadPoolExecutor

from broker_harness.monitoring import Scrape
from process_harness.set_ups import orderwire

from fleet_harness import checker
from fleet_harness.other_writer import replace_commit
from fleet_harness.traffic import CLOUDS, MODEL, REMOTE, ROBOTS, SCANNING, STOLEN

OPTIMIZED, REPLACED = "imu.data", "odom"
"""The tables that another writer changes."""
UPLOADED_TOPICS = 197
"""All but the camera's."""
LOSSES = [
    (ROBOTS[SCANNING], ROBOTS[SCANNING] + CLOUDS, "lost", 1),
    (ROBOTS[STOLEN], f"{ROBOTS[STOLEN]}/**", "unknown", None),
]
"""The source, topic, state and count of each gap that the disruptions leave."""


def disrupt(site, say=print):
    """Return once the robots, the ingest and the console work again, and say so themselves."""

    def has_first_rows():
        return sum(map(bool, Scrape(site.metrics).values("ingest_rows_total"))) >= UPLOADED_TOPICS

    site.await_ready(*site.probes)
    site.until(has_first_rows, "tables have no rows")
    say("the disruptions begin")
    site.wires.cut("uplink")
    _await_unready(site, REMOTE, say)
    _revoke(site)
    with ThreadPoolExecutor(1) as pool:
        restarting = pool.submit(_restart_brokers, site, say)
        site.tell_robots("publish_clouds")
        _change_tables(site, say)
        restarting.result()
    _await_unready(site, REMOTE, say)
    alarm_ns = site.press_e_stop(REMOTE)
    backlog = Scrape(site.probes[ROBOTS[REMOTE]])("spool_samples")
    assert backlog
    say(f"the uplink returns, for a backlog of {backlog:.0f} messages")
    site.wires.heal()
    site.await_ready("ingest", "console", *(ROBOTS[each] for each in (SCANNING, REMOTE, MODEL)))
    _await_unready(site, STOLEN, say)
    _await_alarm(site, alarm_ns)
    site.until(lambda: _console_knows_all(site), "the console's metrics are outdated")
    say("the service has returned")


def losses(lake):
    """Return the gaps in the form of `LOSSES`. The revoked robot's must have no end."""
    found = []
    for gap in checker.gaps(lake):
        is_cut_off = (gap["source"], gap["state"], gap["end"]) == (ROBOTS[STOLEN], "unknown", None)
        if is_cut_off or (gap["state"], gap["reason"]) not in checker.HEALTHY_GAPS:
            found.append((gap["source"], gap["topic"], gap["state"], gap["count"]))
    return sorted(found, key=str)


def _await_unready(site, robot, say):
    name = ROBOTS[robot]
    site.until(lambda: site.probe(name)[0] == 503, f"{name} claims to be ready")
    say(f"{name} is not ready: {site.probe(name)[1].strip()}")


def _await_alarm(site, time_ns):
    site.until(lambda: time_ns // 1_000 in checker.alarm_rows(site.lake), "an alarm has no row")


def _revoke(site):
    access = "--address", site.address, "--client-config", site.brokers.login_file("operator")
    orderwire("fleet", "revoke", ROBOTS[STOLEN], *access)
    site.tell_robots("note_revocation", STOLEN)


def _restart_brokers(site, say):
    for node in range(len(site.brokers.addresses)):
        site.brokers.stop(node)
        site.brokers.start(node)
        say(f"broker {node} has restarted; the ingest's /readyz says {site.probe('ingest')}")


def _change_tables(site, say):
    """The alarm makes the ingest commit."""
    table = checker.open_table(site.lake / REPLACED)
    rows = _count_rows(table)
    alarm_ns = site.press_e_stop(SCANNING)

    def has_more_rows():
        table.update_incremental()
        return _count_rows(table) > rows

    site.until(has_more_rows, f"{REPLACED} gets no rows")
    version = table.version()
    while _count_rows(checker.open_table(site.lake / REPLACED, version - 1)) > rows:
        version -= 1
    replace_commit(site.lake / REPLACED, version)
    say(f"another writer has replaced version {version} of {REPLACED}")
    writer = site.start(
        "writer", None, "fleet_harness.other_writer", site.lake / OPTIMIZED, is_apart=True
    )
    _await_alarm(site, alarm_ns)
    site.until(lambda: writer.poll() is not None, "OPTIMIZE does not end")
    assert writer.returncode == 0, site.output("writer")
    say(f"delta-spark has merged the files of {OPTIMIZED}")


def _count_rows(table):
    return sum(table.get_add_actions()["num_records"].to_pylist())


def _console_knows_all(site):
    scrape = Scrape(site.probes["console"])
    working = set(ROBOTS) - {ROBOTS[STOLEN]}
    return (
        scrape("fleet_readable") == scrape("fleet_ingest_up") == 1
        and all(scrape("fleet_source_up", source=robot) for robot in working)
        and scrape("fleet_lost_samples_by_reason_total", reason="too_large") == 1
        and scrape("fleet_lost_samples_total") == 1
    )
