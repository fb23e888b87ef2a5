"""The manual installs the versions that CI tests."""

import re
import runpy

from release_harness.distributions import FULL, ROOT

PINS = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if line[0] != "#"]


def test_the_file_has_only_the_pins_of_ci():
    assert set(PINS) <= set(FULL["tool"]["uv"]["constraint-dependencies"]), "run docs/pins.py"
    assert all(re.fullmatch(r"[\w-]+==[\w.]+", pin) for pin in PINS)


def test_every_direct_and_indirect_dependency_is_pinned():
    script = runpy.run_path(str(ROOT / "docs/pins.py"))
    assert script["exact_libraries"]() == {"cyclonedds"}
    needed = script["runtime_libraries"]() - script["exact_libraries"]()
    assert {"msgspec", "py4j", "authlib", "paho-mqtt"} <= needed
    assert needed <= {pin.partition("==")[0] for pin in PINS}, "run docs/pins.py"


def test_every_command_that_installs_orderwire_has_constraints():
    pages = [ROOT / "README.md", ROOT / "core/README.md", *ROOT.glob("docs/**/*.md")]
    commands = [
        (page.name, command)
        for page in pages
        for command in re.findall(r"pip install [^`\n]*", page.read_text())
        if re.search(r" '?(\.|/|dist/)", command)
    ]
    assert len(commands) > 10
    assert [(page, command) for page, command in commands if " -c " not in command] == []
