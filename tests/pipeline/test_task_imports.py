"""Code that runs on executors imports only libraries that they have or receive."""

import subprocess
import sys

import grimp

from orderwire.pipeline.spark.shipping import _LIBRARIES, _REQUIRED

TASK_MODULES = (
    "pipeline.analysis.audit.external",
    "pipeline.analysis.audit.live",
    "pipeline.analysis.audit.topic_trace",
    "pipeline.ingestion.bags.matching",
    "pipeline.ingestion.bags.tasks",
    "pipeline.ingestion.fleet.tasks",
    "pipeline.ingestion.history.decoding",
    "pipeline.ingestion.shares",
    "pipeline.maintenance.tasks",
    "pipeline.spark.workers",
    "pipeline.analysis.metrics",
    "pipeline.queries.order.reach",
    "pipeline.queries.order.slices",
    "pipeline.queries.order.spark_parts",
    "pipeline.queries.order.tasks",
    "pipeline.analysis.text",
    "pipeline.ingestion.typed.latest.index",
    "pipeline.ingestion.typed.latest.ranking",
    "pipeline.ingestion.typed.debezium.duplicate_keys",
    "pipeline.decoding.formats.csv",
    "pipeline.decoding.formats.debezium.format",
    "pipeline.decoding.formats.fixed",
    "pipeline.decoding.formats.text",
    "pipeline.ingestion.typed.debezium.key_columns",
    "pipeline.ingestion.typed.debezium.unchanged",
    "pipeline.ingestion.typed.inputs",
    "pipeline.ingestion.typed.rewrites",
    "pipeline.ingestion.typed.task",
    "pipeline.ingestion.typed.upsert_tasks",
    "audit.external.evidence",
    "audit.replicated.audit",
)
LAB_TASK_MODULES = ("orderwire_lab.experiments.config", "orderwire_lab.experiments.sweep")


def test_tasks_need_no_other_library():
    graph = grimp.build_graph(
        "orderwire", "orderwire_lab", include_external_packages=True, cache_dir=None
    )
    graph.remove_import(importer="orderwire", imported="orderwire.participant")  # lazy
    graph.remove_module("orderwire.pipeline.log.java_settings")  # key stores: on the driver
    storage = "orderwire.pipeline.storage"  # only the driver checks the files that tasks report
    graph.remove_import(importer=f"{storage}.lake_files", imported=f"{storage}.objects")
    # Their libraries are sent when a schema needs them.
    for encoding in ("avro", "cdr_bulk", "protobuf"):
        graph.remove_module(f"orderwire.pipeline.decoding.encodings.{encoding}")
    graph.remove_module("orderwire.pipeline.decoding.formats.debezium.avro")
    # Only for a program's own class.
    graph.remove_module("orderwire.records.schemas.python_types.models")
    frames = "orderwire.pipeline.source.frames"  # they need an installation
    for module in (*graph.find_children(frames), frames):
        graph.remove_module(module)
    for library in ("mcap", "lz4", "zstandard"):  # an ingest of bags sends them
        graph.remove_module(library)
    allowed = {"orderwire", "orderwire_lab", "py4j", "pyspark", "scipy", *_LIBRARIES, *_REQUIRED}
    modules = [f"orderwire.{module}" for module in TASK_MODULES]
    for module in (*modules, *LAB_TASK_MODULES):
        used = {name.partition(".")[0] for name in graph.find_upstream_modules(module)}
        assert used - sys.stdlib_module_names - allowed == set(), module


def test_the_package_exports_its_api_without_importing_it():
    program = """
import sys, orderwire.pipeline as pipeline
assert "pyarrow" not in sys.modules
assert pipeline.Lake and "pyspark" not in sys.modules
assert [getattr(pipeline, name).__name__ for name in pipeline.__all__] == pipeline.__all__
"""
    subprocess.run([sys.executable, "-c", program], check=True)
