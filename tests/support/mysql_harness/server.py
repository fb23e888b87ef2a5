"""A temporary MySQL server, which listens only on a Unix socket.

with running_mysql() as mysql, mysql.connect(time_zone="Europe/Berlin") as connection:
    copy_table(connection, "plant", lake / "plant")
"""

import bisect
import getpass
import json
import shutil
import socket
import tempfile
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pyarrow as pa
import pymysql
from deltalake import DeltaTable
from polling import DEADLINE_S, Poller

from orderwire.net.child_process import reap, spawn

ZONES = ("UTC", "Europe/Berlin", "America/New_York", "Asia/Kolkata", "Australia/Lord_Howe")
_WEEKS_S = range(-365 * 86_400, 133 * 365 * 86_400, 7 * 86_400)
"""The clock changes of 1969 to 2102 are loaded. MySQL has room for about 140 years."""
_OPTIONS = {
    "character-set-server": "utf8mb4",
    "collation-server": "utf8mb4_bin",
    "default-time-zone": "+00:00",
    "innodb-buffer-pool-size": "32M",
    "innodb-doublewrite": "OFF",
    "innodb-flush-log-at-trx-commit": 0,
    "innodb-flush-method": "nosync",
    "innodb-log-buffer-size": "4M",
    "innodb-redo-log-capacity": "16M",
    "innodb-use-native-aio": "OFF",
    "mysqlx": "OFF",
    "performance-schema": "OFF",
    "secure-file-priv": "NULL",
    "tls-version": "",
    "auto-generate-certs": "OFF",
    "caching-sha2-password-auto-generate-rsa-keys": "OFF",
    "sha256-password-auto-generate-rsa-keys": "OFF",
}
_DECLARATIONS = {
    pa.bool_(): "TINYINT(1)",
    pa.int8(): "TINYINT",
    pa.int16(): "SMALLINT",
    pa.int32(): "INT",
    pa.int64(): "BIGINT",
    pa.float32(): "FLOAT",
    pa.float64(): "DOUBLE",
    pa.date32(): "DATE",
    **dict.fromkeys((pa.string(), pa.large_string(), pa.string_view()), "LONGTEXT"),
    **dict.fromkeys((pa.binary(), pa.large_binary(), pa.binary_view()), "LONGBLOB"),
}


class Mysql(NamedTuple):
    socket: str

    def connect(self, time_zone="UTC", **options):
        """Return a PyMySQL connection to the database `lake`."""
        usual = {"user": "root", "database": "lake", "collation": "utf8mb4_bin", "autocommit": True}
        usual["init_command"] = f"SET time_zone = '{time_zone}'"
        return pymysql.connect(unix_socket=self.socket, ssl_disabled=True, **usual | options)


@contextmanager
def running_mysql():
    """Yield a server with the empty database `lake`, which knows the time zones of `ZONES`."""
    assert shutil.which("mysqld"), "mysqld is missing: install conda-forge's mysql-server"
    # Pytest's folders can be too long for the path of a socket.
    with tempfile.TemporaryDirectory(prefix="mysql-") as folder:
        mysql, log = Mysql(f"{folder}/socket"), Path(folder, "log")
        places = {"datadir": f"{folder}/data", "tmpdir": folder, "socket": mysql.socket}
        options = _OPTIONS | places | {"user": getpass.getuser()}
        command = ["mysqld", "--no-defaults", "--skip-networking", "--skip-log-bin"]
        command += [f"--{name}={value}" for name, value in options.items()]
        created = reap(spawn([*command, "--initialize-insecure"], log), DEADLINE_S)
        assert created == 0, log.read_text()
        server = spawn(command, log)
        try:
            Poller().blocking(lambda: server.poll() is not None or _listens(mysql), "MySQL's start")
            assert server.poll() is None, log.read_text()
            with mysql.connect("+00:00", database="mysql") as first, first.cursor() as cursor:
                cursor.execute("CREATE DATABASE lake")
                for number, zone in enumerate(ZONES, 1):
                    _load_zone(cursor, number, zone)
            yield mysql
        finally:
            reap(server)


def _listens(mysql):
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(mysql.socket) == 0


def _load_zone(cursor, number, name):
    """Fill MySQL's tables from Python's rules. The server's package has no program for that."""
    zone = ZoneInfo(name)

    def offset(second):
        return int(datetime.fromtimestamp(second, zone).utcoffset().total_seconds())

    changes = [_WEEKS_S[0]]
    for (start, before), (end, after) in pairwise((each, offset(each)) for each in _WEEKS_S):
        if before != after:
            changes.append(
                bisect.bisect(range(start, end), False, key=lambda s: offset(s) == after)
            )
            changes[-1] += start
    offsets = list(dict.fromkeys(map(offset, changes)))
    cursor.execute("INSERT INTO time_zone VALUES (%s, 'N')", [number])
    cursor.execute("INSERT INTO time_zone_name VALUES (%s, %s)", [name, number])
    cursor.executemany(
        "INSERT INTO time_zone_transition_type VALUES (%s, %s, %s, %s, %s)",
        [(number, kind, seconds, 0, "") for kind, seconds in enumerate(offsets)],
    )
    cursor.executemany(
        "INSERT INTO time_zone_transition VALUES (%s, %s, %s)",
        [(number, second, offsets.index(offset(second))) for second in changes],
    )


def copy_table(connection, name, table):
    """Create or replace a table, with the rows of an Arrow table or of a Delta table's folder."""
    if not isinstance(table, pa.Table):
        table = DeltaTable(table).to_pyarrow_dataset().to_table()
    columns = ", ".join(f"`{field.name}` {_declaration(field.type)}" for field in table.schema)
    rows = list(zip(*map(_values, table.columns), strict=True))
    with connection.cursor() as cursor:
        cursor.execute("SET @zone = @@time_zone, time_zone = '+00:00'")
        cursor.execute(f"DROP TABLE IF EXISTS `{name}`")
        cursor.execute(f"CREATE TABLE `{name}` ({columns})")
        places = ", ".join(["%s"] * table.num_columns)
        cursor.executemany(f"INSERT INTO `{name}` VALUES ({places})", rows)
        cursor.execute("SET time_zone = @zone")


def _declaration(kind):
    if pa.types.is_timestamp(kind):
        return "TIMESTAMP(6)" if kind.tz else "DATETIME(6)"
    if pa.types.is_decimal(kind):
        return f"DECIMAL({kind.precision}, {kind.scale})"
    return "JSON" if pa.types.is_nested(kind) else _DECLARATIONS[kind]


def _values(column):
    values = column.to_pylist(maps_as_pydicts="strict")
    if pa.types.is_nested(column.type):
        return [None if each is None else json.dumps(each) for each in values]
    if pa.types.is_timestamp(column.type) and column.type.tz:
        return [each and each.astimezone(UTC).replace(tzinfo=None) for each in values]
    return values
