"""One module knows Spark's versions and private interfaces, and refuses what a version lacks."""

import ast
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from release_harness.distributions import FULL

from orderwire.pipeline import OptionError, PipelineError
from orderwire.pipeline.analysis.metrics_stream import closed_windows
from orderwire.pipeline.analysis.text import count_stream
from orderwire.pipeline.spark import compat, shipping

COMPAT = Path(compat.__file__)
PUBLIC_IMPORT = re.compile(
    r"pyspark(\.sql\.functions|(\.errors|\.logger|\.sql(\.(datasource|types|streaming\.query))?)?"
    r"\.[A-Z]\w+)?"
)
RESERVED_NAME = re.compile(
    r"_j(c|df|rdd|sc|sq|vm|conf|sparkSession)|_sc|_gateway|_ensure_initialized|_python_includes"
    r"|_active_spark_context|pythonExec|repartitionById|kll_\w+|DataSourceStreamArrowWriter"
)
RESERVED_ATTRIBUTE = re.compile(
    r".*[cC]ontext\.environment|pyspark\.__version__|spark\.version|compat\.VERSION"
    r"|(spark|SparkSession|SparkContext)\._[a-z]\w*"
)


def reserved_uses(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for each in node.names:
                name = prefix + each.name
                is_public = PUBLIC_IMPORT.fullmatch(name) and not RESERVED_NAME.fullmatch(each.name)
                if name.startswith("pyspark.") and not is_public:
                    yield name
        elif isinstance(node, ast.Attribute):
            is_ours = getattr(node.value, "id", None) in ("self", "compat")
            is_reserved = RESERVED_NAME.fullmatch(node.attr) and not is_ours
            if is_reserved or RESERVED_ATTRIBUTE.fullmatch(ast.unparse(node)):
                yield ast.unparse(node)
        elif isinstance(node, ast.Constant) and RESERVED_NAME.fullmatch(str(node.value)):
            yield node.value


def test_no_other_module_uses_a_private_or_recent_interface():
    found = [
        f"{file}: {use}"
        for file in COMPAT.parents[2].rglob("*.py")
        if file != COMPAT and "spark" in (source := file.read_text())
        for use in reserved_uses(source)
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "hasattr(spark, '_jsc')",
        "self._spark._jvm",
        "context.environment.clear()",
        "rows.repartitionById(2, 'id')",
        "from pyspark import daemon",
        "import pyspark.sql.pandas.types",
        "from pyspark.sql.streaming.datasource import ReadLimit",
    ],
)
def test_the_check_finds_such_a_use(source):
    assert any(reserved_uses(source))


@pytest.mark.parametrize(
    "use",
    [
        "from orderwire.pipeline import spark_session",
        "del pyspark.sql.types.VariantType; from orderwire.pipeline import align",
        "import deltalake, pyarrow; deltalake.write_deltalake('t', pyarrow.table({'n': [1]}))\n"
        "from orderwire.cli.main import main; main(['lake', 'sql', '--lake=.', 'SELECT 1'])",
    ],
)
def test_an_older_pyspark_is_named(use, tmp_path):
    program = f"import pyspark; pyspark.__version__ = '3.5.2+amzn.1'; {use}"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True
    )
    assert "PySpark 4.0 or later, and this is PySpark 3.5.2" in done.stderr.splitlines()[-1]


def test_a_stream_of_metrics_is_refused_without_sketches(monkeypatch):
    monkeypatch.setattr(compat, "HAS_SKETCHES", False)
    with pytest.raises(OptionError, match=r"metrics --follow.* Spark 4\.1"):
        closed_windows(None, window="1 second", lateness="1 second")


def test_available_now_is_refused_if_it_would_be_one_batch(monkeypatch):
    monkeypatch.setattr(compat, "HAS_ADMISSION_CONTROL", False)
    messages = SimpleNamespace(sparkSession=SimpleNamespace(conf={}))
    with pytest.raises(OptionError, match=r"availableNow needs .*Wrapper\.enabled=true"):
        count_stream(messages, "checkpoint")


def test_executors_need_the_pyarrow_that_the_driver_needs(monkeypatch):
    (needed,) = (each for each in FULL["project"]["dependencies"] if each.startswith("pyarrow"))
    context = Mock()
    context.parallelize().map = lambda task: SimpleNamespace(collect=lambda: [task(0)])
    assert shipping._missing(context, ["pyarrow"]) == []
    monkeypatch.setattr("pyarrow.__version__", "23.0.1")
    with pytest.raises(PipelineError, match=f"pyarrow 23.0.1.* install '{needed}'"):
        shipping._missing(context, ["pyarrow"])
