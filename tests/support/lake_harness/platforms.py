"""What a data platform does to a table, with the `deltalake` package or with delta-spark."""

from deltalake import DeltaTable, Field
from deltalake.schema import PrimitiveType


class Deltalake:
    """Needs no JVM. Each method takes the table's folder."""

    def optimize(self, table):
        DeltaTable(table).optimize.compact()

    def vacuum(self, table):
        DeltaTable(table).vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)

    def delete(self, table, column, value):
        DeltaTable(table).delete(f"\"{column}\" = X'{value.hex()}'")

    def restore(self, table, version):
        DeltaTable(table).restore(version)

    def comment(self, table, column, text):
        DeltaTable(table).alter.set_column_metadata(column, {"comment": text})

    def set_property(self, table, key, value):
        DeltaTable(table).alter.set_table_properties({key: value}, raise_if_not_exists=False)

    def add_column(self, table, column, kind):
        DeltaTable(table).alter.add_columns([Field(column, PrimitiveType(kind))])


class DeltaSpark:
    """The same through SQL. `run` is the fixture `delta_sql`."""

    def __init__(self, run):
        self.run = run

    def optimize(self, table):
        self.run(f"optimize delta.`{table}`")

    def vacuum(self, table):
        self.run(f"vacuum delta.`{table}` retain 0 hours")

    def delete(self, table, column, value):
        self.run(f"delete from delta.`{table}` where `{column}` = X'{value.hex()}'")

    def restore(self, table, version):
        self.run(f"restore delta.`{table}` to version as of {version}")

    def comment(self, table, column, text):
        self.run(f"alter table delta.`{table}` alter column `{column}` comment '{text}'")

    def set_property(self, table, key, value):
        self.run(f"alter table delta.`{table}` set tblproperties ('{key}' = '{value}')")

    def add_column(self, table, column, kind):
        self.run(f"alter table delta.`{table}` add column `{column}` {kind}")
