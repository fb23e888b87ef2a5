"""The installed distribution, and the error that names a missing extra."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

# Top-level module -> the smallest extra of orderwire-core that installs it.
EXTRAS: Mapping[str, str] = {
    module: extra
    for extra, modules in {
        "broker": "cramjam crc32c psutil re2",
        "dds": "cyclonedds",
        "foxglove": "foxglove",
        "mcap": "lz4 mcap zstandard",
        "mdns": "zeroconf",
        "metrics": "prometheus_client",
        "mqtt": "paho",
        "persistent": "confluent_kafka",
        "schemas": "google rosbags ruamel",
        "spark": "deltalake fastavro matplotlib mysql_mimic obstore pandas py4j pyspark rich scipy "
        "sqlglot",
        "tls": "cryptography",
        "trace": "numpy pyarrow",
        "web": "plotly starlette uvicorn",
        "zookeeper": "kazoo",
    }.items()
    for module in modules.split()
}
_SEPARATE = ("dds", "foxglove", "mcap", "mqtt")
"""The extras that neither the full distribution nor a command's extra includes."""


def installed() -> dict[str, str]:
    """Return the version of each installed distribution that provides this package."""
    from importlib.metadata import distributions  # slow to import

    names = ("orderwire", "orderwire-core")
    return {name: found.version for name in names for found in distributions(name=name)}


def release() -> str:
    """Return Orderwire's version, or "unknown" if it runs from sources that are not installed."""
    return next(iter(installed().values()), "unknown")


def advice(error: ModuleNotFoundError, extra: str | None = None) -> str | None:
    """Describe how to install a missing module, or return None if no extra provides it.

    `extra` replaces the module's own extra, for a feature that needs more than this module.
    """
    package = (error.name or "").partition(".")[0]
    if package not in EXTRAS:
        return None
    if extra is None or EXTRAS[package] in _SEPARATE:
        extra = EXTRAS[package]
    name, folder = ("orderwire", ".")
    if name not in installed():
        name, folder = ("orderwire-core", "./core")
    elif extra not in _SEPARATE:
        return (
            f"the package {package} is not installed, although orderwire includes "
            f"orderwire-core[{extra}]; install orderwire again, for example with pip install . in "
            "a clone"
        )
    return (
        f"the package {package} is not installed; install {name}[{extra}], for example with "
        f"pip install '{folder}[{extra}]' in a clone"
    )


@contextmanager
def optional_imports(extra: str | None = None) -> Iterator[None]:
    """Add the name of the missing extra to a `ModuleNotFoundError` raised in the block."""
    try:
        yield
    except ModuleNotFoundError as error:
        message = advice(error, extra)
        if message is None:
            raise
        raise ModuleNotFoundError(message, name=error.name) from None
