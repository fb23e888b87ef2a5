"""The archive that a cluster's executors import Orderwire from."""

from unittest.mock import MagicMock
from zipfile import ZipFile

from orderwire.pipeline.spark.shipping import prepare_executors


def test_a_cluster_receives_the_whole_package():
    spark = MagicMock()
    context = spark.sparkContext
    context.parallelize().map().collect.return_value = [("python3", "any platform", "99.0", [])]
    assert prepare_executors(spark)
    shipped = []
    for call in context.addArchive.call_args_list:
        with ZipFile(call.args[0].removeprefix("file://")) as archive:
            shipped += archive.namelist()
    assert {"orderwire/__init__.py", "tzdata/zoneinfo/Europe/Berlin"} <= set(shipped)
