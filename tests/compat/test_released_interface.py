"""Programs written for earlier releases keep working."""

import importlib
import operator
import runpy
from collections import defaultdict
from types import SimpleNamespace

import pytest
import released
from public_interface import accepts_old_calls, command_line, parameters, promised_names
from release_harness import outputs as released_outputs

from orderwire._compiled import source_of
from orderwire.cli.main import main

each_release = pytest.mark.parametrize("release", released.RELEASES)
SOURCE_ONLY = {"orderwire.broker.compaction.offset_map": ("OffsetMap", "Records", "Records.key")}
"""Their signatures were never visible in the compiled module, only in its Python source."""


def interpreted(module):
    return SimpleNamespace(**runpy.run_path(source_of(module), run_name=module))


@each_release
def test_modules_names_and_parameters(release):
    broken = []
    for module, names in released.expected("interface", release)["python"].items():
        imported = importlib.import_module(module)
        for name, old in names.items():
            owner = interpreted(module) if name in SOURCE_ONLY.get(module, ()) else imported
            try:
                new = parameters(operator.attrgetter(name)(owner))
            except AttributeError:
                broken.append(f"{module}.{name} is missing")
                continue
            if old is not None and not accepts_old_calls(old, new or []):
                broken.append(f"{module}.{name}: {old} became {new}")
    assert not broken, "\n".join(broken)


@each_release
def test_commands_flags_and_choices(release):
    old, new = released.expected("interface", release)["cli"], dict(command_line(main))
    assert old.keys() - new.keys() == set()
    required = {flag for flag in new if new[flag] and flag.partition(":")[0] in old}
    assert {flag for flag in required if not old.get(flag)} == set()


@pytest.mark.needs("mosquitto", "root")
@pytest.mark.parametrize("outputs", released_outputs.OUTPUTS)
def test_json_keys_and_http_routes(outputs, tmp_path):
    keys = released_outputs.output_keys(outputs, released.unpack("files", tmp_path))
    old = {
        key
        for release in released.RELEASES
        for key in released.expected("keys", release).get(outputs.__name__, ())
    }
    assert old
    assert old - set(keys) == set()


def test_json_keys_of_chaos():
    (printed,) = released.finish(released.spawn(*released.CHAOS))
    for release in released.releases_with("history"):
        assert set(released.expected("history", release)["chaos"]) <= set(printed)


def test_from_0_4_0_on_only_exported_and_documented_names_are_captured(tmp_path):
    (tmp_path / "guides").mkdir()
    (tmp_path / "guides/page.md").write_text(
        "from orderwire.kernel.extras import (\n    advice,\n)\n\n"
        "Call `orderwire.trace.reader.read_trace(path)`.\n\n"
        "Use `Authority` from `orderwire.aio.security.authority`.\n\n"
        "`release` and `write_trace` are not in a paragraph with their modules."
    )
    public = {
        "orderwire": ["Writer", "Writer.write"],
        "orderwire.sync": ["Participant.close"],
        "orderwire.pipeline": ["ingest_table"],
        "orderwire.kernel.extras": ["advice"],
        "orderwire.trace.reader": ["read_trace"],
        "orderwire.aio.security.authority": ["Authority", "Authority.issue"],
    }
    only_before = {
        "orderwire.kernel.extras": ["release"],
        "orderwire.trace.reader": ["write_trace"],
        "orderwire.participant.writer": ["Writer"],  # exported, but not at this path
        "orderwire.kernel": ["stream"],  # in the `__all__` of an internal package
    }
    never = {"orderwire": ["Writer.lose"], "orderwire.aio.pubsub.version": ["Offer"]}

    def merged(*groups):
        modules = defaultdict(dict)
        for group in groups:
            for module, names in group.items():
                modules[module] |= dict.fromkeys(names)
        return modules

    modules = merged(public, only_before, never)
    assert promised_names("0.3.0", modules, tmp_path, {}) == merged(public, only_before)
    assert promised_names("0.3.0", modules, tmp_path, never) == modules  # as if 0.1.0 had them
    for release in ("0.4.0", "0.10.0"):
        assert promised_names(release, modules, tmp_path, never) == merged(public)


def test_incompatible_parameters_are_detected():
    a, b = ([name, "POSITIONAL_OR_KEYWORD", True] for name in "ab")
    optional_b = [*b[:2], False]
    assert accepts_old_calls([a], [a, optional_b])
    assert not accepts_old_calls([a], [a, b])
    assert not accepts_old_calls([a, b], [b, a])
    assert not accepts_old_calls([a, optional_b], [a])
    assert not accepts_old_calls([a], [["a", "KEYWORD_ONLY", True]])
