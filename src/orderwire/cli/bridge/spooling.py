"""The default spool of a persistent bridge, in the user's state directory."""

import contextlib
import hashlib
import logging
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
from msgspec.structs import replace

from orderwire.aio.net.deployment import address_from_environment
from orderwire.cli.options.joining import Joining
from orderwire.participant.persistent.spool.store import LOCK_WAIT_S, Store, waiting_samples

_LOG = logging.getLogger(__name__)

_SOURCE_OPTIONS = ("url", "dds_domain")
"""The options that name the other system."""


def with_default_spool(joining: Joining, patterns: Iterable[str]) -> Joining:
    """Give the running bridge command its default spool, if that is possible."""
    context = click.get_current_context()
    source = [context.params.get(name) for name in _SOURCE_OPTIONS]
    log = joining.brokers or joining.address or address_from_environment()
    identity = joining.me, source, log
    directory = default_spool(str(context.command.name), identity, sorted(set(patterns)))
    return replace(joining, spool=directory, spool_mib=joining.spool_mib if directory else None)


def default_spool(kind: str, identity: object, patterns: object) -> Path | None:
    """Return a usable directory that a restart finds again, or warn and return `None`.

    Bridges with equal `identity` differ only in their patterns. One that has no directory yet
    takes over that of such a bridge that is not running, because its patterns may have changed.
    """
    try:
        root = _state_home() / "orderwire" / "spool"
        prefix = f"{kind}-{_digest(identity)}-"
        own = root / f"{prefix}{_digest(patterns)}"
        earlier = [] if own.exists() else root.glob(f"{prefix}*")
        for other in sorted(earlier, key=waiting_samples, reverse=True):
            with contextlib.suppress(OSError), _opened(other, 0):
                other.rename(own)
                break
        for other in sorted(root.glob("*-*-*")):
            if other != own and (samples := waiting_samples(other)):
                _LOG.warning(
                    "%d samples of a bridge that is not running wait in %s; to upload them, start "
                    "a bridge or `orderwire pub` with that directory as --spool",
                    *(samples, other),
                )
        with _opened(own, LOCK_WAIT_S):
            return own
    except (OSError, ModuleNotFoundError, RuntimeError) as error:  # the last: no home directory
        _LOG.warning(
            "running without a spool, so an outage of the log can lose messages: %s. Give --spool "
            "DIR, or --no-spool to accept this",
            error,
        )
        return None


def _state_home() -> Path:
    given = Path(os.environ.get("XDG_STATE_HOME", ""))
    return given if given.is_absolute() else Path.home() / ".local" / "state"


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:10]


@contextlib.contextmanager
def _opened(directory: Path, wait_s: float) -> Iterator[None]:
    with contextlib.closing(Store(directory)) as store:
        store.open(wait_s)
        yield
