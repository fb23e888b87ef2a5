"""Both distributions install from wheels and from a git URL, and work outside the checkout.

demo/test_demo.py runs the demo from the full distribution.
"""

import json
import re
import shlex
import subprocess
import tomllib
from functools import partial
from zipfile import ZipFile

import pytest
from release_harness.distributions import CORE, FULL, GIT, ROOT, Environment, built_wheel

from orderwire.base.extras import EXTRAS, advice, install_command, modules_of
from orderwire.cli import bridge


def requirements(*extras):
    found = set(CORE["project"]["dependencies"])
    for extra in extras:
        for each in CORE["project"]["optional-dependencies"][extra]:
            nested = re.fullmatch(r"orderwire-core\[(.*)\]", each)
            found |= requirements(*nested[1].split(",")) if nested else {each}
    return found


def test_the_extras_add_up_to_the_full_distribution():
    full, extras = set(FULL["project"]["dependencies"]), FULL["project"]["optional-dependencies"]
    (kafka,) = requirements("persistent") - full  # `registry` adds an extra to it
    assert requirements("spark", "web", "mdns") - {kafka} == full
    assert requirements("all") - {kafka} == full.union(*extras.values())
    for extra, added in extras.items():
        assert requirements(extra) - full == set(added)
    for key in ("version", "scripts", "license-files"):
        assert CORE["project"][key] == FULL["project"][key]
    lab = tomllib.loads((ROOT / "lab/pyproject.toml").read_text())["project"]
    assert lab["version"] == FULL["project"]["version"]
    for name in CORE["project"]["license-files"]:
        assert (ROOT / "core" / name).read_bytes() == (ROOT / name).read_bytes()


@pytest.mark.parametrize("library", ["mysql-mimic", "sqlglot"])
def test_a_library_whose_internals_are_extended_ends_at_its_tested_minor_release(library):
    """Otherwise an installation without the constraints takes a release that breaks it."""
    pins = (ROOT / "constraints.txt").read_text()
    major, minor = re.search(rf"^{library}==(\d+)\.(\d+)", pins, re.MULTILINE).groups()
    (required,) = (each for each in requirements("all") if each.startswith(f"{library}>"))
    assert required.endswith(f",<{major}.{int(minor) + 1}")


def test_the_tools_check_for_the_pythons_that_the_distributions_require():
    oldest = CORE["project"]["requires-python"].removeprefix(">=")
    assert FULL["tool"]["ruff"]["target-version"] == f"py{oldest.replace('.', '')}"
    assert FULL["tool"]["mypy"]["python_version"] == oldest
    usual = (ROOT / ".python-version").read_text().strip()
    assert FULL["project"]["requires-python"] == f">={usual}"


def test_errors_and_the_manual_name_existing_extras():
    extras = set(CORE["project"]["optional-dependencies"])
    assert set(EXTRAS.values()) <= extras
    guide = (ROOT / "docs/guides/install.md").read_text()
    cells = " ".join(re.findall(r"^\| (`.*?) \|", guide, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", cells)) == extras


def test_each_bridge_has_the_extra_of_its_name():
    assert {name: modules_of(name) for name in bridge.command.commands} == {
        "dds": ["cyclonedds"],
        "foxglove": ["foxglove"],
        "mqtt": ["paho"],
        "ros2": ["cyclonedds"],
    }


@pytest.mark.parametrize("project", [FULL["project"], CORE["project"]], ids=["full", "core"])
def test_advice_installs_the_missing_package(project, monkeypatch):
    monkeypatch.setattr("orderwire.base.extras.installed", lambda: {project["name"]: "1"})
    for module in EXTRAS:
        message = advice(ModuleNotFoundError(name=module), "spark")
        named = re.findall(r"pip install '.*\[(\w+)\]'", message)
        assert set(named) <= project["optional-dependencies"].keys(), message
    assert f"{project['name']}[mcap]" in advice(ModuleNotFoundError(name="mcap"), "spark")


@pytest.mark.parametrize(
    ("source", "words"),
    [
        (
            {"url": "file:///a", "dir_info": {}},
            ["./core[tls]", "-c", "constraints.txt", "in", "a", "clone"],
        ),
        ({"url": "file:///a'.whl", "archive_info": {}}, ["orderwire-core[tls] @ file:///a'.whl"]),
        (
            {
                "url": "ssh://a/b",
                "vcs_info": {"vcs": "git", "commit_id": "c0"},
                "subdirectory": "core",
            },
            ["orderwire-core[tls] @ git+ssh://a/b@c0#subdirectory=core"],
        ),
    ],
    ids=["clone", "wheel", "git"],
)
def test_advice_names_the_source_of_the_installation(source, words, tmp_path, monkeypatch):
    (record := tmp_path / "orderwire_core-1.dist-info").mkdir()
    (record / "direct_url.json").write_text(json.dumps(source))
    monkeypatch.syspath_prepend(tmp_path)
    assert shlex.split(install_command("orderwire-core", "tls")) == ["pip", "install", *words]


def test_the_pipeline_leaves_a_platform_its_own_libraries(monkeypatch):
    needed = " ".join(requirements("pipeline"))
    assert not re.findall("pyspark|grpcio|cryptography|schemaregistry|plotly|matplotlib", needed)
    monkeypatch.setattr("importlib.metadata.distributions", lambda name: [])
    for module in ("deltalake", "confluent_kafka", "cramjam"):
        assert "'./core[pipeline]' in" in advice(ModuleNotFoundError(name=module), "spark")


@pytest.fixture
def wheels(tmp_path_factory):
    return partial(built_wheel, tmp_path_factory.getbasetemp())


@pytest.mark.needs("packages")
@pytest.mark.serial
@pytest.mark.parametrize("tag", ["manylinux", "none-any"])
def test_both_wheels_hold_the_same_package_and_the_notice(wheels, tag):
    packages = []
    for name in ("orderwire", "orderwire_core"):
        with ZipFile(wheels(name, tag)) as wheel:
            files = {each.filename: each.CRC for each in wheel.infolist() if not each.is_dir()}
        assert any(file.endswith(".dist-info/licenses/NOTICE") for file in files)
        packages.append({file: crc for file, crc in files.items() if ".dist-info/" not in file})
    assert packages[0] == packages[1]
    assert {file.partition("/")[0] for file in packages[0]} == {"orderwire", "pyspark_orderwire"}
    assert any(file.endswith(".so") for file in packages[0]) == (tag == "manylinux")


@pytest.mark.needs("packages")
@pytest.mark.serial
@pytest.mark.parametrize("source", ["manylinux", "none-any", "git"])
def test_core_publishes_and_subscribes(tmp_path, wheels, source):
    if source == "git":
        venv = Environment(tmp_path, f"orderwire-core @ {GIT}#subdirectory=core", compiler=False)
    else:
        venv = Environment(tmp_path, wheels("orderwire_core", source))
    files = [path for path in (tmp_path / "venv/lib").rglob("*") if path.is_file()]
    stated = re.search(r"\./core` \| (\d+) MB", (ROOT / "docs/guides/install.md").read_text())
    assert (
        sum(path.stat().st_size for path in files if path.suffix != ".pyc") < int(stated[1]) * 1e6
    )

    venv.orderwire("channel", "--listen=127.0.0.1:0", "--end-with-input")
    build = "compiled" if source == "manylinux" else "interpreted"
    assert f"{CORE['project']['version']} ({build}" in venv.orderwire("--version")
    assert "Hello, Ben!" in venv.python(ROOT / "examples/hello.py")
    assert "both engines agree: True" in venv.python(ROOT / "examples/order_book.py")
    command = [venv.bin / "orderwire", "sub", "t", "--count=1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as sub:
        try:
            venv.orderwire("pub", "t", "hello", "--timeout=60")
            assert b"hello" in sub.communicate(timeout=60)[0]
        finally:
            sub.kill()


@pytest.mark.needs("packages")
@pytest.mark.serial
def test_the_laboratory_is_named_and_adds_its_commands(tmp_path, wheels):
    venv = Environment(
        tmp_path, f"orderwire-core[trace] @ {wheels('orderwire_core', 'none-any').as_uri()}"
    )
    for command in ("lab", "sim", "vectors", "chaos"):
        assert "pip install ./lab" in venv.orderwire(command, "--help", status=1)
    venv.install(ROOT / "lab")
    venv.orderwire("vectors", ROOT / "tests/vectors/selective-total")
    figures = "orderwire_lab/experiments/figures/*.toml"
    installed = {path.name for path in tmp_path.glob(f"venv/lib/*/*/{figures}")}
    assert "s000-fig4.toml" in installed
    assert installed == {path.name for path in ROOT.glob(f"lab/src/{figures}")}


JOIN = """
import orderwire as ow, orderwire.sync
with ow.sync.Participant("a", {}) as a:
    {}
"""


@pytest.mark.needs("packages")
@pytest.mark.serial
def test_a_missing_extra_is_named_and_suffices(tmp_path, wheels):
    wheel = wheels("orderwire_core", "manylinux")
    venv = Environment(tmp_path, wheel)
    for extra, command in {"spark": "ingest", "broker": "broker", "web": "web"}.items():
        assert f"orderwire-core[{extra}]" in venv.orderwire(command, status=1)
        assert "Usage:" in venv.orderwire(command, "--help")
    assert "[spark]" in venv.python("-c", "from orderwire.pipeline import Lake", status=1)
    persistent = "a.writer(ow.Topic('t', ow.Fifo(), durability=ow.Persistent()))"
    assert "[persistent]" in venv.python(
        "-c", JOIN.format("brokers='127.0.0.1:1'", persistent), status=1
    )
    uses = {
        "metrics": ("-c", JOIN.format("http='127.0.0.1:0'", "pass")),
        "tls": ("-m", "orderwire", "certs", "keys", "ana"),
        "trace": ("-c", JOIN.format("trace=ow.Trace(run='r', path='traces')", "pass")),
        "broker": ("-m", "orderwire", "up", "--listen=127.0.0.1:0", "--end-with-input"),
        "web": ("-m", "orderwire", "web", "--listen=127.0.0.1:0", "--end-with-input"),
    }
    for extra, use in uses.items():
        [advised] = re.findall(r"pip install '(.*)'", venv.python(*use, status=1))
        assert advised == f"orderwire-core[{extra}] @ {wheel.as_uri()}"
        venv.install(advised)
        venv.python(*use)
