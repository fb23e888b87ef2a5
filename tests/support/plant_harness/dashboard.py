"""A dashboard of 40 panels, with the statements that Grafana makes of their macros."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from itertools import zip_longest
from typing import NamedTuple

import pyarrow as pa
import pymysql
from lake_harness.sql_service import fetch
from mysql_harness.server import copy_table
from snippets import section, snippets

from orderwire.pipeline.views.catalog import VIEWS

PANELS, DAY_S, INTERVAL_S = 40, 86_400, 300
REFRESH_S = 2
METER = "tele/heater/SENSOR", "ENERGY.Total"
"""The counter of the guide to everyday answers."""
_TIME_GROUP = f'UNIX_TIMESTAMP(_time) DIV {INTERVAL_S} * {INTERVAL_S} AS "time"'
_NO_SERVICE = {1053, 2003, 2006, 2013}
"""The errors of a server that is shutting down, not listening or gone."""


def charted_series(rounds, count=PANELS):
    """Return topics and tags that have a number in the first and the last round, of all kinds."""
    first, last = (
        {(each.topic, row.tag) for each in messages for row in each.rows if row.number is not None}
        for messages in (rounds[0], rounds[-1])
    )
    by_system = {}
    for topic, tag in sorted(first & last):
        system = topic.partition("/")[0].rstrip("0123456789").partition("-")[0]
        by_system.setdefault(system, []).append((topic, tag))
    spread = (series[::7] for series in by_system.values())
    return [each for turn in zip_longest(*spread) for each in turn if each][:count]


def _time_filter(end_s):
    return f"_time BETWEEN FROM_UNIXTIME({end_s - DAY_S}) AND FROM_UNIXTIME({end_s})"


def _guides_query(heading):
    (block,) = snippets(section("docs/guides/readings.md", heading))
    return block.code


def means(series, end_s, source="plant"):
    """Return the panel of the guide to SQL clients, for the day before `end_s`."""
    topic, tag = map(pymysql.converters.escape_string, series)
    return (
        f"SELECT {_TIME_GROUP}, avg(number) AS mean FROM {source} WHERE topic = '{topic}' "
        f"AND tag = '{tag}' AND {_time_filter(end_s)} GROUP BY 1 ORDER BY 1"
    )


def mixed_panels(series, end_s):
    """Return panels by their titles: a few of other kinds, and the means of these series."""
    within = _time_filter(end_s)
    first, last = (str(datetime.fromtimestamp(at, UTC).date()) for at in (end_s - DAY_S, end_s))
    energy = _guides_query("A day's energy from a counter")
    panels = {
        "last values": _guides_query("Each tag's last value"),
        "energy": energy.replace("2026-10-23", first).replace("2026-10-27", last),
        "usable": means(METER, end_s, "plant_readings"),
        "topics": f"SELECT DISTINCT topic FROM plant WHERE {within} ORDER BY 1",
        "meter": f"SELECT _time AS time, number FROM plant WHERE topic = '{METER[0]}' "
        f"AND tag = '{METER[1]}' AND {within} ORDER BY _time, _offset",
        "switch": "SELECT UNIX_TIMESTAMP(_time) as time_sec, text FROM plant WHERE "
        f"topic = 'stat/plug1/POWER' AND {within} ORDER BY _time, _offset",
        "rooms": f"SELECT {_TIME_GROUP}, topic AS metric, max(number) FROM plant WHERE topic LIKE "
        f"'zigbee2mqtt/%' AND tag = 'temperature' AND {within} GROUP BY 1, 2 ORDER BY 1, 2",
        "spread": f"SELECT {_TIME_GROUP}, stddev(number), min(least(number, 50)) FROM plant WHERE "
        f"topic REGEXP '^solar/[[:digit:]]+/0/' AND {within} GROUP BY 1 ORDER BY 1",
        "faults": "SELECT tag, quality, count(*) FROM plant WHERE quality <> 'replayed' "
        f"AND {within} GROUP BY tag, quality ORDER BY tag, quality",
    }
    return panels | {" ".join(each): means(each, end_s) for each in series[: PANELS - len(panels)]}


def copy_views(ask, mysql):
    """Give MySQL the rows that `mixed_panels` need of the views. `ask` queries the SQL port."""
    of_meter = f"WHERE topic = '{METER[0]}'"
    for kind, where in {"last": "", "readings": of_meter, "increases": of_meter}.items():
        rows = ask(f"SELECT * FROM plant_{kind} {where}")
        named = [dict(zip(VIEWS[kind].names, row, strict=True)) for row in rows]
        copy_table(mysql, f"plant_{kind}", pa.Table.from_pylist(named, VIEWS[kind]))


class Refresh(NamedTuple):
    errors: list[pymysql.MySQLError]
    was_ready: bool
    """Whether `/readyz` succeeded both before and after it."""

    @property
    def is_fault(self):
        """Only a service that is not ready may fail, and only by being absent."""
        return any(self.was_ready or each.args[0] not in _NO_SERVICE for each in self.errors)


class Dashboard:
    """Sends all panels at once. Like Grafana, it keeps its connections and replaces broken ones."""

    def __init__(self, stack, connect):
        self._connect, self._idle = connect, []
        stack.callback(lambda: [each.close() for each in self._idle])
        self._threads = stack.enter_context(ThreadPoolExecutor(PANELS))
        self._refreshes, self._refreshing = [], None

    @property
    def refreshes(self):
        """Those of `opened`. Raises the error that has ended them, if any."""
        if self._refreshing and self._refreshing.done():
            self._refreshing.result()
        return self._refreshes

    def refresh(self, statements):
        """Return the rows or the error of each statement."""
        return list(self._threads.map(self._ask, statements))

    def _ask(self, statement):
        try:
            client, is_reused = self._idle.pop(), True
        except IndexError:
            client, is_reused = None, False
        try:
            client = client or self._connect()
            rows = fetch(client, statement)
        except pymysql.MySQLError as error:
            if client:
                with suppress(pymysql.MySQLError):
                    client.close()
            return self._ask(statement) if is_reused and error.args[0] in _NO_SERVICE else error
        self._idle.append(client)
        return rows

    @contextmanager
    def opened(self, statements, is_ready):
        """Keep refreshing. After a failure, it retries so often that it meets a service's start."""

        def keep_refreshing():
            errors = []
            while not closed.wait(0.1 if errors else REFRESH_S):  # expires
                was_ready = is_ready()
                errors = [each for each in self.refresh(statements) if isinstance(each, Exception)]
                self._refreshes.append(Refresh(errors, was_ready and is_ready()))

        closed = threading.Event()
        with ThreadPoolExecutor(1) as thread:
            self._refreshing = thread.submit(keep_refreshing)
            try:
                yield
            finally:
                closed.set()
            self._refreshing.result()
