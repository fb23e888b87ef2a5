"""Locations that Spark's JVM opens itself: checkpoints, and tables that Delta reads."""

from typing import Any

from orderwire.base.tabular.locations import Location, S3Access, S3Path
from orderwire.pipeline.errors import LakeLocationError
from orderwire.pipeline.spark import compat
from orderwire.pipeline.storage.lake_files import spark_path

_S3A = "org.apache.hadoop.fs.s3a"


def hadoop_path(spark: Any, location: Location) -> str:
    """Name a location to Spark. For S3, give Hadoop's S3A this process's access to the bucket.

    Raises LakeLocationError if S3A is not installed.
    """
    if not isinstance(location, S3Path):
        return spark_path(location)
    if not compat.has_jvm(spark):  # a Spark Connect server has its own access
        return f"s3a://{location.key}"
    if not compat.has_class(spark, f"{_S3A}.S3AFileSystem"):
        raise LakeLocationError(
            f"Spark needs Hadoop's S3A connector to open {location}; run this through "
            "spark-submit --packages org.apache.hadoop:hadoop-aws:"
            f"{compat.jvm(spark).org.apache.hadoop.util.VersionInfo.getVersion()}"
        )
    access = S3Access.from_environment()
    provider = f"{_S3A}.{'Temporary' if access.token else 'Simple'}AWSCredentialsProvider"
    settings = {
        "endpoint": access.endpoint,
        "endpoint.region": access.region,
        "path.style.access": access.endpoint and "true",
        "access.key": access.key,
        "secret.key": access.secret,
        "session.token": access.token,
        "aws.credentials.provider": access.key and provider,
    }
    prefix = f"fs.s3a.bucket.{location.key.partition('/')[0]}."
    for name, value in settings.items():
        if value:
            compat.java_context(spark).hadoopConfiguration().set(prefix + name, value)
    return f"s3a://{location.key}"
