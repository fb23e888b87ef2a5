"""`--help` for a command whose module imports packages that are not installed.

The module is imported with placeholders for them, as Sphinx's `autodoc_mock_imports` does. The
command cannot run in that state, so the process must exit after printing the help.
"""

import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

import click

from orderwire.base.extras import EXTRAS
from orderwire.cli.shell.help import HELP_ALL, full_help


class _Placeholder(MagicMock):
    """Serves as a base class, and passes the equality checks that a module makes on import."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.configure_mock(__eq__=lambda *_: True)

    def __mro_entries__(self, bases: tuple[object, ...]) -> tuple[type, ...]:
        return ()


class _Placeholders(MetaPathFinder, Loader):
    """The last finder, so it sees only modules that are missing."""

    def find_spec(self, name: str, *_: Any, **__: Any) -> ModuleSpec | None:
        is_optional = name.partition(".")[0] in EXTRAS
        return ModuleSpec(name, self, is_package=True) if is_optional else None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = _Placeholder().__getattr__


def help_without_extras(context: click.Context, words: Sequence[str]) -> str:
    """Return the help of the command or subcommand that `words` begin with."""
    sys.meta_path.append(finder := _Placeholders())
    try:
        for word in words:
            group = context.command
            found = group.get_command(context, word) if isinstance(group, click.Group) else None
            if found is None:
                break
            context = click.Context(found, context, word, **found.context_settings)
        return full_help(context) if HELP_ALL in words else context.get_help()
    finally:
        sys.meta_path.remove(finder)
