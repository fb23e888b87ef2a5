"""Exposes this process's log levels as Kafka's broker loggers."""

import logging

from orderwire.broker.ports import LOG_LEVELS, ROOT_LOGGER

_PACKAGE = "orderwire"
"""Acts as the root logger. Libraries are out of reach, because their debug logs hold passwords."""
_LIBRARY = ".kazoo"
_NUMBERS = dict(zip(LOG_LEVELS, (50, 40, 30, 20, 10, 5), strict=True))


class ProcessLoggers:
    """The `Loggers` of a broker process."""

    def levels(self) -> dict[str, str]:
        """Return the effective level of each logger."""
        names = sorted(
            n for n in list(logging.root.manager.loggerDict) if n.startswith(f"{_PACKAGE}.")
        )
        return {
            name: _level(_logger(name)) for name in (ROOT_LOGGER, *names) if _LIBRARY not in name
        }

    def set_level(self, name: str, level: str | None) -> None:
        """Set a level; None inherits the parent's."""
        _logger(name).setLevel(logging.NOTSET if level is None else _NUMBERS[level])


def _logger(name: str) -> logging.Logger:
    return logging.getLogger(_PACKAGE if name == ROOT_LOGGER else name)


def _level(logger: logging.Logger) -> str:
    level = logger.getEffectiveLevel()
    return next((name for name, number in _NUMBERS.items() if number <= level), LOG_LEVELS[-1])
