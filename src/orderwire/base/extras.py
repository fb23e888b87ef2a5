"""The installed distribution, and the error that names a missing extra."""

import json
import shlex
import sys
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
        "pipeline": "deltalake duckdb fastavro fsspec obstore pandas rich scipy tzdata",
        "registry": "authlib cachetools certifi grpc_tools",
        "schemas": "google rosbags ruamel",
        "spark": "matplotlib mysql_mimic py4j pyspark sqlglot",
        "tls": "cryptography",
        "trace": "numpy pyarrow",
        "web": "plotly starlette uvicorn",
        "zookeeper": "kazoo",
    }.items()
    for module in modules.split()
}
_ALIASES = {"ros2": "dds"}
"""The extras that only install another one."""
_SEPARATE = ("dds", "foxglove", "mcap", "mqtt")
"""The extras that neither the full distribution nor a command's extra includes."""
_IN_PIPELINE = ("confluent_kafka", "cramjam", "crc32c", "google", "numpy", "pyarrow", "rosbags")
"""The modules of smaller extras that the extra `pipeline` also installs."""
_FOR_PLATFORMS = ("pipeline", "registry")
"""The extras that must keep a Spark platform's versions of libraries."""
_PYSPARK_MAJOR_MIN = 4


def modules_of(extra: str) -> list[str]:
    """Return the modules that this extra adds to the extras that it includes."""
    return [module for module, each in EXTRAS.items() if each == _ALIASES.get(extra, extra)]


def installed() -> dict[str, str]:
    """Return the version of each installed distribution that provides this package."""
    from importlib.metadata import distributions  # slow to import

    names = ("orderwire", "orderwire-core")
    return {name: found.version for name in names for found in distributions(name=name)}


def distribution() -> str:
    """Return the name of the distribution to which extras are added."""
    return "orderwire" if "orderwire" in installed() else "orderwire-core"


def release() -> str:
    """Return Orderwire's version, or "unknown" if it runs from sources that are not installed."""
    return next(iter(installed().values()), "unknown")


def install_command(name: str, extras: str = "") -> str:
    """Describe how to repeat the installation of a distribution from its source, with extras.

    No package index has Orderwire, so a command with its name alone could install another project.
    """
    from importlib.metadata import distributions

    records = (found.read_text("direct_url.json") for found in distributions(name=name))
    source = json.loads(next(filter(None, records), "{}"))  # the installer's record, see PEP 610
    brackets = f"[{extras}]" if extras else ""
    if "vcs_info" in source or "archive_info" in source:
        url = source["url"]
        if commit := source.get("vcs_info"):
            url = f"{commit['vcs']}+{url}@{commit['commit_id']}"
        if "subdirectory" in source:
            url += f"#subdirectory={source['subdirectory']}"
        return f"pip install {shlex.quote(f'{name}{brackets} @ {url}')}"
    folder = "." if name == "orderwire" else "./core"
    pins = "" if extras in _FOR_PLATFORMS else " -c constraints.txt"
    return f"pip install {shlex.quote(folder + brackets)}{pins} in a clone"


def outdated_pyspark() -> str | None:
    """Describe the problem if this process has imported a PySpark that is too old."""
    version = getattr(sys.modules.get("pyspark"), "__version__", None)
    if version is None or int(version.partition(".")[0]) >= _PYSPARK_MAJOR_MIN:
        return None
    return (
        f"Orderwire needs PySpark {_PYSPARK_MAJOR_MIN}.0 or later, and this is PySpark {version}; "
        "upgrade it, or choose a newer runtime of your platform"
    )


def _has_foreign_pyspark() -> bool:
    """Return whether PySpark is on the path although pip has not installed it."""
    from importlib.metadata import distributions
    from importlib.util import find_spec

    return not any(distributions(name="pyspark")) and find_spec("pyspark") is not None


def advice(error: ImportError, extra: str | None = None) -> str | None:
    """Describe how to install a missing module, or return None if no extra provides it.

    `extra` replaces the module's own extra, for a feature that needs more than this module.
    """
    package = (error.name or "").partition(".")[0]
    if package == "pyspark" and (problem := outdated_pyspark()):
        return problem
    if package not in EXTRAS or not isinstance(error, ModuleNotFoundError):
        return None
    if extra is None or EXTRAS[package] in _SEPARATE:
        extra = EXTRAS[package]
    elif extra == "spark" and _has_foreign_pyspark():  # that extra would install another one
        extra = "pipeline" if package in _IN_PIPELINE else EXTRAS[package]
    name = distribution()
    if name == "orderwire" and extra not in _SEPARATE:
        return (
            f"the package {package} is not installed, although orderwire includes "
            f"orderwire-core[{extra}]; install orderwire again, for example with "
            f"{install_command(name)}"
        )
    return (
        f"the package {package} is not installed; install {name}[{extra}], for example with "
        f"{install_command(name, extra)}"
    )


@contextmanager
def optional_imports(extra: str | None = None) -> Iterator[None]:
    """Name the missing extra, or an outdated PySpark, if an import in the block fails."""
    try:
        yield
    except ImportError as error:
        message = advice(error, extra)
        if message is None:
            raise
        raise type(error)(message, name=error.name) from None
