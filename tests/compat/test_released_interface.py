"""Programs written for earlier releases keep working."""

import importlib
import operator

import pytest
import released
from public_interface import accepts_old_calls, command_line, parameters

from orderwire.cli.main import main

QUICK = (*released.OUTPUTS[:3], released.lake_outputs)
each_release = pytest.mark.parametrize("release", released.RELEASES)


@each_release
def test_modules_names_and_parameters(release):
    broken = []
    for module, names in released.expected("interface", release)["python"].items():
        imported = importlib.import_module(module)
        for name, old in names.items():
            try:
                new = parameters(operator.attrgetter(name)(imported))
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


@pytest.mark.parametrize(
    "outputs",
    [o if o in QUICK else pytest.param(o, marks=pytest.mark.extended) for o in released.OUTPUTS],
)
def test_json_keys_and_http_routes(outputs, tmp_path):
    keys = released.output_keys(outputs, released.unpack("files", tmp_path))
    for release in released.RELEASES:
        assert (
            set(released.expected("keys", release).get(outputs.__name__, ())) - set(keys) == set()
        )


@pytest.mark.extended
def test_json_keys_of_chaos():
    (printed,) = released.finish(released.spawn(*released.CHAOS))
    for release in released.RELEASES:
        assert set(released.expected("history", release)["chaos"]) <= set(printed)


def test_incompatible_parameters_are_detected():
    a, b = ([name, "POSITIONAL_OR_KEYWORD", True] for name in "ab")
    optional_b = [*b[:2], False]
    assert accepts_old_calls([a], [a, optional_b])
    assert not accepts_old_calls([a], [a, b])
    assert not accepts_old_calls([a, b], [b, a])
    assert not accepts_old_calls([a, optional_b], [a])
    assert not accepts_old_calls([a], [["a", "KEYWORD_ONLY", True]])
