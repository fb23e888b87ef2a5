"""The session and error handling that all commands on Spark share."""

import logging
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NoReturn

import click
from click.core import ParameterSource
from msgspec.structs import replace

from orderwire.cli.options.declaring import Decorator, combined, json_option
from orderwire.cli.shell.output import EXIT_FAILED, progress

_TWO_TASKS = "local[2]"
_MEMORY_KEY = "orderwire.spark.memory_mib"
HEAP_MIB_MIN = 512
_MASTER = click.option(
    "--master",
    default=_TWO_TASKS,
    show_default=True,
    help="Spark master URL: local[N] or spark://HOST:PORT. On one core, the default is local[1].",
)
JSON = json_option("Print the result as one JSON object.")


def session_options(memory_mib_min: int, memory_help: str) -> Decorator:
    """Add --master, and --memory-mib, which `session` applies."""
    memory = click.option(
        "--memory-mib",
        type=click.IntRange(memory_mib_min),
        expose_value=False,
        callback=lambda context, _option, value: context.meta.update({_MEMORY_KEY: value}),
        help=memory_help,
    )
    return combined(_MASTER, memory)


MASTER = session_options(
    HEAP_MIB_MIN, "Heap of Spark's driver, and of each executor on a cluster. Default: 768."
)


def given_memory_mib() -> int | None:
    """Return the running command's --memory-mib."""
    context = click.get_current_context(silent=True)
    return context.meta.get(_MEMORY_KEY) if context else None


def _has_one_core() -> bool:
    return hasattr(os, "sched_getaffinity") and len(os.sched_getaffinity(0)) == 1


def chosen_master(master: str) -> str:
    """Return the master of a command's session, given the value of --master."""
    from orderwire.pipeline.spark.session import choose_master

    context = click.get_current_context(silent=True)
    source = context.get_parameter_source("master") if context else None
    is_default = source is ParameterSource.DEFAULT
    if is_default and master == _TWO_TASKS and _has_one_core():
        master = "local[1]"  # a second worker would only take memory
    return choose_master(master, is_default=is_default)


def _is_not_from_py4j(record: logging.LogRecord) -> bool:
    """Return whether to keep a log record. This filter drops those of Py4J.

    If the JVM ends during a call, Py4J gives the root logger a traceback and then raises.
    """
    return record.module != "java_gateway"


@contextmanager
def session(
    name: str,
    master: str,
    advice: Mapping[str, str] | None = None,
    *,
    failure_is_usage: bool = False,
) -> Iterator[Any]:
    """Start a SparkSession for a command; end the command with one sentence when the work fails.

    `advice` adds a way forward per error class. Invalid arguments raise click.UsageError, and
    so does every failure with `failure_is_usage`, for commands whose status 1 is a verdict.
    """
    from orderwire.pipeline.spark.failures import FAILURES, cause_of
    from orderwire.pipeline.spark.session import SessionSettings, spark_session

    progress("starting Spark …")
    logging.getLogger().addFilter(_is_not_from_py4j)
    master = chosen_master(master)
    chosen = {"spark.master": master}
    settings = SessionSettings(name=f"orderwire-{name}", master=master, more=chosen)
    if memory_mib := given_memory_mib():
        # Even the default size must replace that of Spark's own settings.
        heaps = {f"spark.{role}.memory": f"{memory_mib}m" for role in ("driver", "executor")}
        settings = replace(settings, memory_mib=memory_mib, more=chosen | heaps)
    try:
        with spark_session(settings) as spark:
            if not master.startswith("local") and (address := spark.sparkContext.uiWebUrl):
                progress(f"Spark's UI is at {address}")
            yield spark
    except KeyboardInterrupt:
        progress("interrupted")
        sys.exit(130)
    except FAILURES as error:
        fail(*cause_of(error), advice, failure_is_usage=failure_is_usage)


def fail(
    kind: str,
    sentence: str,
    advice: Mapping[str, str] | None = None,
    *,
    failure_is_usage: bool = False,
) -> NoReturn:
    """End a command, given the class name and message of what made its Spark work fail."""
    from orderwire.pipeline.spark.failures import MISUSED

    if kind == "FileNotFoundError" or "FILE_NOT_EXIST" in sentence:
        sentence += ". On a cluster, files must be on s3:// or mounted on every executor"
    if kind in MISUSED or failure_is_usage:
        raise click.UsageError(sentence)
    if advice and kind in advice:
        sentence = f"{sentence.rstrip('.')}. {advice[kind]}"
    progress(f"failed: {sentence} ({kind})")
    sys.exit(EXIT_FAILED)
