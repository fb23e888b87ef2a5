"""Files into a tag table. The tasks run in this process."""

from contextlib import nullcontext

import pytest
from click.testing import CliRunner
from lake_harness.inline_spark import inline_spark

from orderwire.cli.main import main
from orderwire.pipeline import Lake, import_history
from orderwire.pipeline.spark import session


class Plant:
    """The table `plant` in a new lake."""

    def __init__(self, folder):
        self.folder, self.lake = folder, Lake(folder / "lake")

    def file(self, content, name="old.csv"):
        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    def load(self, content, name="old.csv", **options):
        """Import one file, and check that each of its lines is counted."""
        path = self.file(content, name)
        done = import_history(inline_spark(), self.lake, path, "plant", **{"topic": "t"} | options)
        if isinstance(content, str) and not any("not imported" in each for each in done.errors):
            counted = done.imported_lines + done.skipped_lines + done.refused_lines
            assert counted == len(content.encode().splitlines())
        return done

    def rows(self, *columns, table="plant"):
        """Return these columns in the table's sort order, with times as text in UTC."""
        stored = self.lake.read_arrow(table)
        order = [(name, "ascending") for name in ("topic", "tag", "_time", "number")]
        rows = stored.sort_by(order).to_pylist()
        for row in rows:
            row["_time"] = str(row["_time"]).removesuffix("+00:00")
        return [tuple(row[name] for name in columns) for row in rows]

    def command(self, *words, spark=None):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(session, "spark_session", lambda _: nullcontext(spark or inline_spark()))
            line = [*map(str, words), "--lake", str(self.lake.root)]
            return CliRunner().invoke(main, line, catch_exceptions=False)


@pytest.fixture
def plant(tmp_path):
    return Plant(tmp_path)
