"""The archive that a cluster's executors import Orderwire from."""

from unittest.mock import MagicMock
from zipfile import ZipFile

from orderwire.pipeline.spark.shipping import prepare_executors


def test_a_cluster_receives_the_whole_package():
    spark = MagicMock()
    context = spark.sparkContext
    context.parallelize().map().collect.return_value = [("python3", "any platform", "99.0", [])]
    assert prepare_executors(spark)
    (url,) = context.addArchive.call_args.args
    with ZipFile(url.removeprefix("file://")) as archive:
        assert "orderwire/__init__.py" in archive.namelist()
