"""The default spool of a persistent bridge, in its state directory."""

import contextlib
import hashlib
import logging
import os
from collections.abc import Iterable, Iterator
from itertools import combinations
from pathlib import Path

import click
from msgspec.structs import replace

from orderwire.base.state import state_directories
from orderwire.cli.options.joining import Joining
from orderwire.net.deployment import address_from_environment
from orderwire.spool.store import LOCK_WAIT_S, Store, waiting_samples

_LOG = logging.getLogger(__name__)

_SOURCE_OPTIONS = ("url", "dds_domain")
"""The options that name the other system.

Never add, remove or reorder an entry. Their values are hashed into every bridge's default spool
and name, so upgraded bridges would abandon their spools. A new adapter calls its option `url`.
"""
_ENTRIES_MAX = 9
"""The longest address whose shorter lists are tried; `orderwire up` has no more hosts."""


def source_options() -> list[object]:
    """Return the values with which the running bridge command names the other system."""
    return [click.get_current_context().params.get(name) for name in _SOURCE_OPTIONS]


def with_default_spool(joining: Joining, patterns: Iterable[str]) -> Joining:
    """Give the running bridge command its default spool, if that is possible."""
    context = click.get_current_context()
    log = joining.brokers or joining.address or address_from_environment()
    identity = joining.me, source_options(), log
    former = [(joining.me, source_options(), each) for each in _shorter_lists(log or "")]
    directory = default_spool(str(context.command.name), identity, sorted(set(patterns)), former)
    if directory is None:
        return replace(joining, spool_mib=None, spool_sync_ms=None)
    return replace(joining, spool=directory)


def _shorter_lists(address: str) -> list[str]:
    """Return the shorter lists that HOST:PORT,… may have been before hosts were added."""
    entries = address.split(",")[:_ENTRIES_MAX]
    sizes = range(len(entries) - 1, 0, -1)
    return [",".join(each) for size in sizes for each in combinations(entries, size)]


def default_spool(
    kind: str, identity: object, patterns: object, former: Iterable[object] = ()
) -> Path | None:
    """Return a usable directory that a restart finds again, or warn and return `None`.

    Bridges with equal `identity` differ only in their patterns. One that has no directory yet
    takes over that of such a bridge that is not running, because its patterns may have changed.
    Before that, it looks for a directory with the same patterns and a `former` identity.
    """
    roots = [each / "spool" for each in state_directories() if each.is_absolute()]
    prefix = f"{kind}-{_digest(identity)}-"
    try:
        if not roots:
            raise OSError("this user has no home directory")
        names = [f"{kind}-{_digest(each)}-{_digest(patterns)}" for each in former]
        places = [root / f"{prefix}{_digest(patterns)}" for root in roots]
        own = _choose(places, [*names, f"{prefix}*"])
        for other in _spools(roots, "*-*-*"):
            if other != own and (samples := waiting_samples(other)):
                _LOG.warning(
                    "%d samples of a bridge that is not running wait in %s; to upload them, start "
                    "a bridge or `orderwire pub` with that directory as --spool",
                    samples,
                    other,
                )
        with _opened(own, LOCK_WAIT_S):
            return own
    except (OSError, ModuleNotFoundError) as error:
        _LOG.warning("running without a spool: %s", error)
        return None


def _choose(places: list[Path], earlier_names: list[str]) -> Path:
    """Return the directory in `places` that has this bridge's spool, or else the first one.

    A spool is never copied.
    """
    if not any(map(os.path.exists, places)):
        for name in earlier_names:
            earlier = _spools([each.parent for each in places], name)
            for other in sorted(earlier, key=waiting_samples, reverse=True):
                with contextlib.suppress(OSError), _opened(other, 0):
                    return other.rename(other.with_name(places[0].name))
    existing = []
    for place in filter(os.path.exists, places):
        if os.access(place, os.W_OK):
            existing.append(place)
        else:
            _LOG.warning("any samples in the spool %s stay there until it is writable", place)
    if len(existing) > 1:
        return max(existing, key=waiting_samples)
    return existing[0] if existing else places[0]


def _spools(roots: list[Path], pattern: str) -> list[Path]:
    """Return the spools that match a glob pattern in the accessible `roots`.

    A service may be denied access to the user's directory.
    """
    return [each for root in filter(os.path.isdir, roots) for each in sorted(root.glob(pattern))]


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:10]


@contextlib.contextmanager
def _opened(directory: Path, wait_s: float) -> Iterator[None]:
    with contextlib.closing(Store(directory)) as store:
        store.open(wait_s)
        yield
