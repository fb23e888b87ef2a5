"""Describe the public interface of the installed Orderwire, and compare it with a release's."""

import ast
import contextlib
import functools
import importlib
import inspect
import itertools
import re
import textwrap
from pathlib import Path

import click

import orderwire

_POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
_TRANSPORT = ("orderwire.aio.pubsub", "orderwire.aio.total")
_DATA_PATH = ("orderwire.participant.", "orderwire.ordering.bursts", *_TRANSPORT)
_EXPORTERS = ("orderwire", "orderwire.participant", "orderwire.pipeline", "orderwire.sync")
_MANUAL = ("tutorial.md", "guides/*.md", "operating/*.md", "reference/*.md")


def _is_ours(value):
    return str(getattr(value, "__module__", "")).startswith("orderwire")


def _names_of(node):
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        yield node.name
    elif isinstance(node, ast.Assign | ast.AnnAssign):
        for target in getattr(node, "targets", None) or [node.target]:
            yield from (n.id for n in getattr(target, "elts", [target]) if hasattr(n, "id"))


def defined_names(path):
    """Yield the names that a module's top level defines."""
    for node in ast.parse(path.read_text()).body:
        yield from _names_of(node)


def parameters(value):
    """[name, kind, required] for each parameter of one of our functions or classes."""
    if not (inspect.isroutine(value) or inspect.isclass(value)) or not _is_ours(value):
        return None
    if hasattr(value, "__members__") or getattr(value, "_is_protocol", False):
        return None  # these signatures belong to Python and vary with its version
    try:
        found = inspect.signature(value).parameters.values()
    except (ValueError, NameError, TypeError):  # TypeError: a cached_property on Python 3.13+
        return None
    return [[p.name, p.kind.name, p.default is p.empty and "VAR" not in p.kind.name] for p in found]


def module_files(source):
    """Module -> file, for the package in the folder `source`. Private modules are left out."""
    files = {}
    for path in sorted((source / "orderwire").rglob("*.py")):
        name = ".".join(path.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
        if "._" not in name:
            files[name] = path
    return files


def python_names():
    """Module -> public name or `Class.member` -> parameters."""
    modules = {}
    for name, path in module_files(Path(orderwire.__file__).parents[1]).items():
        module = importlib.import_module(name)
        names = modules[name] = {}
        for public in {*defined_names(path), *getattr(module, "__all__", ())}:
            if public.startswith("_"):
                continue
            value = getattr(module, public)
            names[public] = parameters(value)
            for base in filter(_is_ours, value.__mro__ if inspect.isclass(value) else ()):
                for member in vars(base):
                    if not member.startswith("_") and hasattr(value, member):
                        names[f"{public}.{member}"] = parameters(getattr(value, member))
    return modules


@functools.cache
def _internal_members(cls):
    """Methods, properties and attributes of this class body whose docstring marks them internal."""
    with contextlib.suppress(OSError, TypeError):  # classes that a call creates have no source
        body = ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0].body
        marked = set()
        for node, after in itertools.zip_longest(body, body[1:]):
            is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            docstring = getattr(node.body[0] if is_function else after, "value", None)
            if str(getattr(docstring, "value", "")).startswith("Internal:"):
                marked.update(_names_of(node))
        return marked
    return set()


def documented_names(docs):
    """The import paths that a manual gives: whole, in an import, or as a module and a name.

    In the last case both are code spans of one paragraph. The upgrade guide does not count,
    because it names modules in order to exclude them.
    """
    paths = set()
    for page in (page for pattern in _MANUAL for page in docs.glob(pattern)):
        text = "" if page.name == "upgrades.md" else page.read_text()
        for module, names in re.findall(r"from (orderwire[\w.]*) import (\([^)]*\)|.*)", text):
            paths |= {f"{module}.{name}" for name in re.findall(r"\w+", names)}
        for paragraph in text.split("\n\n"):
            spans = re.findall(r"`([\w.]+)[^`\n]*`", paragraph)
            whole = {span for span in spans if span.startswith("orderwire.")}
            paths |= whole | {f"{module}.{span}" for module in whole for span in spans}
    return paths


def _is_marked_internal(module, name):
    owner, _, member = name.partition(".")
    bases = getattr(importlib.import_module(module), owner).__mro__ if member else ()
    definer = next((base for base in bases if member in vars(base)), None)
    return definer is not None and member in _internal_members(definer)


def is_public(module, name, documented):
    """The rule from 0.4.0 on: exported and documented names, and the members of such classes."""
    owner = name.partition(".")[0]
    exported = module in _EXPORTERS and owner in importlib.import_module(module).__all__
    listed = exported or f"{module}.{owner}" in documented or f"{module}.{name}" in documented
    return listed and not _is_marked_internal(module, name)


def was_public(module, name, documented):
    """The rule of 0.2.0 and 0.3.0: every name except those of the data path and marked members."""
    if _is_marked_internal(module, name):
        return False
    owner = name.partition(".")[0]
    if not module.startswith(_DATA_PATH) or is_public(module, name, documented):
        return True
    if module.startswith(_TRANSPORT) and owner.endswith("Settings"):
        return True
    value = getattr(importlib.import_module(module), owner)
    exporters = map(importlib.import_module, _EXPORTERS)
    return any(owner in each.__all__ and getattr(each, owner) is value for each in exporters)


def promised_names(release, modules, docs, first):
    """The part of `python_names()` that a release promises to keep; `first` is that of 0.1.0.

    From 0.4.0 on, this omits the other names of earlier releases. Their own fixtures keep them,
    with the parameters that they had then.
    """
    documented = documented_names(docs)
    strict = tuple(map(int, release.split("."))) >= (0, 4, 0)

    def is_promised(module, name):
        if strict:
            return is_public(module, name, documented)
        return name in first.get(module, ()) or was_public(module, name, documented)

    kept = {m: {n: p for n, p in modules[m].items() if is_promised(m, n)} for m in modules}
    return {module: names for module, names in kept.items() if names}


def accepts_old_calls(old, new):
    """Whether every call that fits the parameters `old` also fits `new`."""
    before, now = ([name for name, kind, _ in each if kind in _POSITIONAL] for each in (old, new))
    return (
        now[: len(before)] == before
        and {p[0] for p in old} <= {p[0] for p in new}
        and {p[0] for p in new if p[2]} <= {p[0] for p in old if p[2]}
    )


def command_line(command, path="orderwire"):
    """Yield (flag, required) for every command, argument, option and choice."""
    yield path, False
    for parameter in command.params:
        value = "" if getattr(parameter, "is_flag", False) else " VALUE"
        for flag in (*parameter.opts, *parameter.secondary_opts):
            yield f"{path}: {flag}{value}", parameter.required
            for choice in getattr(parameter.type, "choices", ()):
                yield f"{path}: {flag}={choice}", False
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from command_line(command.get_command(context, name), f"{path} {name}")


def json_keys(document, path=""):
    """The paths of all keys in a JSON document. Keys that are numbers or file names become N."""
    if isinstance(document, list):
        return {key for item in document for key in json_keys(item, f"{path}[]")}
    keys = set()
    for key, value in document.items() if isinstance(document, dict) else ():
        below = f"{path}.{'N' if key.isdigit() or '/' in key else key}"
        keys |= {below, *json_keys(value, below)}
    return keys
