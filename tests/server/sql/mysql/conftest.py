"""A MySQL server and the SQL service, with the same tables."""

import pytest
from lake_harness.sql_service import fetch, serving
from mysql_harness.comparison import connected
from mysql_harness.server import running_mysql
from mysql_harness.tables import load_tables


@pytest.fixture(scope="module")
def mysql():
    with running_mysql() as mysql:
        yield mysql


@pytest.fixture(scope="module")
def service(mysql, tmp_path_factory):
    root = tmp_path_factory.mktemp("lake")
    with mysql.connect() as connection:
        load_tables(root, connection)
        for kind in "readings", "last", "held", "increases", "gaps":  # only for the catalog
            fetch(connection, f"CREATE VIEW plant_{kind} AS SELECT topic FROM plant")
    with serving(root) as service:
        yield service


@pytest.fixture
def both(service, mysql):
    with connected(service, mysql) as both:
        yield both
