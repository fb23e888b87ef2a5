"""Pytest plugin: run a share of a tier that is too long for one CI run. A seed selects it.

`--part SEED` runs one of `PARTS` parts of the files, and the tests listed as `every_run` in
`tests/tiers.toml`. `--slice SEED` runs a random sample of the tests for a limited time.
"""

import hashlib
import signal
import threading
import time
import zlib
from collections import defaultdict
from pathlib import Path

import pytest
from tiers import RULES, TESTS, prefixes

PARTS = 4
EVERY_RUN = prefixes(RULES["every_run"])
EVERY_RUN_FILES = prefixes([each.partition("::")[0] for each in RULES["every_run"]])
CASES_PER_TEST = 2
"""In a slice, so that one sweep does not take all of its time."""
OVERRUN = 1.4
"""At this multiple of its time, a slice interrupts a test. Some slow ones take an hour."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", type=int, metavar="SEED", help=f"run one of {PARTS} parts")
    parser.addoption("--slice", type=int, metavar="SEED", help="run a sample; needs -n 0")
    parser.addoption(
        "--slice-seconds", type=float, default=160, help="start no test of the sample after this"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.part is not None:
        config.pluginmanager.register(Part(config.option.part))
    if config.option.slice is not None:
        config.pluginmanager.register(Slice(config.option.slice, config.option.slice_seconds))


def _keep(config: pytest.Config, items: list[pytest.Item], kept: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=list(set(items) - set(kept)))
    items[:] = kept


class Part:
    def __init__(self, seed: int) -> None:
        self._part = seed % PARTS

    def _has(self, path: Path) -> bool:
        return zlib.crc32(path.relative_to(TESTS).as_posix().encode()) % PARTS == self._part

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if not collection_path.match("test_*.py") or self._has(collection_path):
            return None
        return (
            None if EVERY_RUN_FILES.match(collection_path.relative_to(TESTS).as_posix()) else True
        )

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]):
        kept = [
            item
            for item in items
            if self._has(item.path) or EVERY_RUN.match(item.nodeid.removeprefix("tests/"))
        ]
        _keep(config, items, kept)


class Slice:
    def __init__(self, seed: int, seconds: float) -> None:
        self._seed, self._seconds = seed, seconds
        self._running = ""
        self._interrupted = False

    def _rank(self, name: str) -> bytes:
        return hashlib.sha256(f"{self._seed} {name}".encode()).digest()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]):
        yield  # the tiers are selected
        cases = defaultdict(list)
        for item in sorted(items, key=lambda item: self._rank(item.nodeid)):
            cases[item.nodeid.partition("[")[0]].append(item)
        tests = sorted(cases, key=self._rank)
        _keep(config, items, [item for test in tests for item in cases[test][:CASES_PER_TEST]])

    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed or session.config.option.collectonly:
            return None  # pytest's own loop reports errors of collection
        end = time.monotonic() + self._seconds
        timer = threading.Timer(OVERRUN * self._seconds, self._interrupt)
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
        timer.start()
        try:
            for item, following in zip(session.items, [*session.items[1:], None], strict=False):
                self._running = item.nodeid
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                if time.monotonic() >= end:
                    break
        except KeyboardInterrupt:
            if not self._interrupted:
                raise
        finally:
            timer.cancel()
        return True

    def _interrupt(self) -> None:
        self._interrupted = True
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._interrupted:
            terminalreporter.line(f"UNFINISHED when the slice's time ended: {self._running}")
