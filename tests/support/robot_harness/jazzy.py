"""Real ROS 2 Jazzy nodes as test peers: rclpy on Fast DDS, with the interfaces in `interfaces/`.

    host.start(*jazzy.python(), "node.py")    # only in a network namespace
    host.start(*jazzy.python(2), "node.py")   # with the second version of robot_msgs

rclpy has an environment of its own, because its wheels re-execute the interpreter. The first use
builds it in the user's cache, as does running this module.
"""

import hashlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from isolation import exclusive, host_network
from process_harness.pythons import python_3_11

TIMEOUT_S = 900
_REQUIREMENTS = Path(__file__).with_name("requirements.txt")
_INTERFACES = Path(__file__).with_name("interfaces")
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "orderwire-ci")
_SUPPORT = Path(__file__).parents[1]


def python(version=1):
    """Return the command of an interpreter that has rclpy, and this version of robot_msgs."""
    ros = _built() / "ros"
    own = install_folder(version)
    return [
        "env",
        f"AMENT_PREFIX_PATH={own}:{ros}",
        f"LD_LIBRARY_PATH={own}/lib",
        f"PYTHONPATH={own}/python:{_SUPPORT}:{_SUPPORT.parents[1]}/lab/src",
        f"ROS_LOG_DIR={tempfile.gettempdir()}/orderwire-tests-{os.getuid()}-ros",
        "RMW_IMPLEMENTATION=rmw_fastrtps_cpp",
        "FASTDDS_BUILTIN_TRANSPORTS=UDPv4",  # shared memory would cross network namespaces
        "OPENBLAS_NUM_THREADS=1",
        f"{ros}/bin/python",
    ]


def install_folder(version=1):
    """Return the prefix under which tf2_msgs and this version of robot_msgs are installed."""
    return _built() / f"version{version}"


def _built():
    digest = hashlib.sha256()
    for path in [_REQUIREMENTS, *sorted(_INTERFACES.rglob("*.*"))]:
        digest.update(path.name.encode() + path.read_bytes())
    folder = _CACHE / "jazzy" / digest.hexdigest()[:16]
    with exclusive("jazzy"):
        if not (folder / "complete").exists() or not (folder / "ros/bin/python").exists():
            shutil.rmtree(folder, ignore_errors=True)
            _build(folder)
            (folder / "complete").touch()
    return folder


def _build(folder):
    ros = folder / "ros"
    with host_network():
        _run("uv", "venv", "--python", python_3_11(), ros)
        _run("uv", "pip", "install", "--python", ros, "--no-deps", "-r", _REQUIREMENTS)
    _build_package(ros, folder / "version1", "tf2_msgs")
    shutil.copytree(folder / "version1", folder / "version2")
    _build_package(ros, folder / "version1", "robot_msgs")
    _build_package(ros, folder / "version2", "robot_msgs", changes="robot_msgs_2")


def _build_package(ros, prefix, package, changes=None):
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch, package)
        shutil.copytree(_INTERFACES / package, source)
        if changes:
            shutil.copytree(_INTERFACES / changes, source, dirs_exist_ok=True)
        shutil.copy(_INTERFACES / "CMakeLists.txt", source)
        manifest = (_INTERFACES / "package.xml").read_text()
        (source / "package.xml").write_text(manifest.format(package=package))
        build = Path(scratch, "build")
        settings = [
            f"-DPACKAGE={package}",
            f"-DCMAKE_PREFIX_PATH={ros}",
            f"-DCMAKE_INSTALL_PREFIX={prefix}",
            f"-DPython3_EXECUTABLE={ros}/bin/python",
            "-DPYTHON_INSTALL_DIR=python",
            "-DBUILD_TESTING=OFF",
        ]
        _run("cmake", "-GNinja", "-S", source, "-B", build, *settings, AMENT_PREFIX_PATH=ros)
        _run("ninja", "-C", build, "install", AMENT_PREFIX_PATH=ros)


def _run(*command, **variables):
    assert shutil.which(command[0]), f"{command[0]} is missing: see CONTRIBUTING.md"
    done = subprocess.run(
        command,
        cwd=tempfile.gettempdir(),  # in the checkout, uv would apply the pins of pyproject.toml
        env=os.environ | {"PYTHONPATH": "", "PYTHONDONTWRITEBYTECODE": ""} | variables,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


if __name__ == "__main__":
    _built()
