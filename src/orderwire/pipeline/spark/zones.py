"""Gives Spark the time zones of `base.zones`. Java has rules of its own, which are often older."""

import re
from pathlib import Path

from pyspark.sql import SparkSession

from orderwire.base.zones import CYCLE_S, clock_changes, database_version, zone_names
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.janino import compiled_class

_SOURCE = Path(__file__).with_name("ZoneDatabase.java")
_NO_CYCLE_S = 2**62


def align_zones(spark: SparkSession, text: str) -> None:
    """Replace Java's rules, if they differ, for each zone whose name is in a text.

    Raises OptionError if that is impossible: the executors have JVMs of their own, or
    `spark_session` has not started this one.
    """
    for name in zone_names().intersection(re.findall(r"[\w/+-]+", text)) - {"UTC"}:
        times_s, offsets_s, cycle_start_s = clock_changes(name)
        zone = compiled_class(compat.jvm(spark), _SOURCE).newInstance()
        times, offsets = (" ".join(map(str, each)) for each in (times_s, offsets_s))
        zone.load(name, times, offsets, cycle_start_s or _NO_CYCLE_S, CYCLE_S)
        is_one_jvm = str(spark.sparkContext.master).partition("[")[0] == "local"
        if not zone.agrees() and not (is_one_jvm and zone.replace()):
            raise OptionError(
                f"Spark's Java has other rules for the time zone {name} than Orderwire's tzdata "
                f"{database_version()}, so local times could be wrong. Update the older of the "
                "two, or run `orderwire lake sql` without a cluster"
            )
