"""A running reference plant, with the devices' logs and an open dashboard."""

import time
from datetime import UTC, datetime

from lake_harness.reference_plant import Message, Row, in_rounds
from lake_harness.sql_service import fetch
from mysql_harness.server import copy_table, running_mysql
from process_harness.set_ups import orderwire

from orderwire.pipeline import Lake
from plant_harness.checker import (
    Batch,
    are_equal,
    is_settled,
    reported_gaps,
    row_faults,
    stored_rows,
)
from plant_harness.dashboard import METER, Dashboard, charted_series, copy_views, mixed_panels
from plant_harness.site import Site, until, wait

ROUNDS = 7
_MARKER = "plant/batches"


def bare(topic, value, qos=1, retain=False):
    """Return the message of a device that sends only its value, and the row that it should get."""
    row = Row("value", None, value) if isinstance(value, str) else Row("value", value)
    return Message(topic, str(value).encode(), qos, retain, [row])


class Day:
    """Publishes the plant's rounds one by one, and checks the outcome."""

    def __init__(self, stack, folder, is_stock):
        """A stock plant has what `init` writes. The other follows the guide, with systemd."""
        self.is_stock = is_stock
        self.site = Site(
            stack, folder, has_bridge_unit=not is_stock, is_stock=is_stock, has_link=True
        )
        self.began = datetime.now(UTC).replace(microsecond=0)
        self.batches = []
        self._rounds = iter(range(ROUNDS))
        end_s = int(time.time()) + 3_600
        self.panels = mixed_panels(charted_series(in_rounds(rounds=ROUNDS)), end_s)
        self.dashboard = Dashboard(stack, self.site.connect)
        self._mysql = stack.enter_context(stack.enter_context(running_mysql()).connect())

    def next_round(self):
        """Return the devices' next messages, with the present time on their clocks."""
        now = datetime.now(UTC).replace(microsecond=0)
        return in_rounds(rounds=ROUNDS, start=now, period_s=0)[next(self._rounds)]

    def publish(self, *messages):
        start = datetime.now(UTC)
        self.site.publish(messages)
        self.batches.append(Batch(list(messages), start, datetime.now(UTC)))

    def ask(self, statement):
        with self.site.connect() as client:
            return list(fetch(client, statement))

    def count(self, topic):
        if "plant" not in Lake(self.site.lake).tables():
            return 0
        return self.ask(f"SELECT count(*) FROM plant WHERE topic = '{topic}'")[0][0]

    def catch_up(self):
        """Wait until the table and its account have everything that was published."""
        site = self.site
        site.wait_until_ready()
        markers = self.count(_MARKER)
        self.publish(bare(_MARKER, len(self.batches)))
        wait(site.up, lambda: self.count(_MARKER) > markers)
        wait(site.up, lambda: is_settled(site.lake, self.batches[-1].end))

    def check_rows(self):
        """Compare the table with the devices' logs, and return its gaps."""
        self.catch_up()
        gaps = reported_gaps(self.site.lake, "**")
        missing, wrong = row_faults(self.batches, stored_rows(self.site), gaps)
        assert (missing[:5], wrong[:5]) == ([], []), (len(missing), len(wrong), gaps)
        assert [each for each in self.dashboard.refreshes if each.is_fault] == []
        return gaps

    def check_panels(self):
        """Compare the dashboard with MySQL's. Return the panels' rows by their titles."""
        copy_table(self._mysql, "plant", self.site.lake / "plant")
        copy_views(self.ask, self._mysql)
        answers = dict(zip(self.panels, self.dashboard.refresh(self.panels.values()), strict=True))
        for title, statement in self.panels.items():
            expected = fetch(self._mysql, statement)
            assert expected, title
            assert are_equal(answers[title], expected), (title, answers[title], expected)
        return answers

    def wait_for_a_failed_refresh(self):
        before = len(self.dashboard.refreshes)
        until(lambda: any(each.errors for each in self.dashboard.refreshes[before:]))

    def erase(self, wrong, *options):
        """Erase the readings of these messages of a meter, which `options` select."""
        selected = "--readings", wrong[0].topic, METER[1], *options
        orderwire("lake", "erase", f"--lake={self.site.lake}", *selected)
        for batch in self.batches:
            batch.messages[:] = [each for each in batch.messages if each not in wrong]
