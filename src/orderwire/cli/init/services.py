"""`init --systemd`: the user, the units and their start.

All services share the template `orderwire@.service`. A drop-in file per service names this
installation's Python and the service's settings, so one machine can be both a server and a robot.
"""

import os
import pwd
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from orderwire.base.files import is_readable_by_all
from orderwire.cli.init.changes import InitChanges
from orderwire.cli.init.set_up import STATE, SystemdService, contents, packaged
from orderwire.cli.shell.output import progress

USER = "orderwire"
UNITS = Path("/etc/systemd/system")
TEMPLATE = "orderwire@.service"
BRIDGE_LIMITS = "orderwire@bridge.service.d/10-limits.conf"
_RUNNING = Path("/run/systemd/system")
"""It exists if systemd is process 1; see sd_booted(3)."""
_HIDDEN = tuple(map(Path, ("/home", "/root", "/run/user", "/tmp", "/var/tmp")))
"""What the template's ProtectHome and PrivateTmp hide."""
_SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_ADMINISTRATORS_ONLY = ("ca.key",)
"""Secrets that no service reads."""
_COMMAND_S = 300
_POLL_S = 0.5
_JOURNAL_LINES = 60


def check(services: Sequence[SystemdService], folder: Path) -> None:
    """Raise click.UsageError for what would keep these services from running."""
    if os.geteuid() != 0:
        raise click.UsageError("--systemd needs root; run it with sudo, or leave --systemd out")
    if not _RUNNING.is_dir():
        raise click.UsageError(
            "systemd does not run here; leave --systemd out, and give the command that init then "
            "prints to your own supervisor"
        )
    _require_visible(folder, "the folder", "choose another one, such as /etc/orderwire")
    for path in sys.prefix, sys.executable, __file__:
        remedy = "install Orderwire in /opt/orderwire, with a Python that is not in a home folder"
        _require_visible(Path(path), "the installation's path", remedy)
    for service in services:
        unit = _unit(service)
        if os.path.lexists(_drop_in(service)) or _is(unit, "enabled") or _is(unit, "active"):
            raise click.UsageError(
                f"the service {unit} is already set up, and init overwrites nothing; see "
                f"`systemctl cat {unit}` for its settings"
            )
        if contents(STATE / service.name):
            raise click.UsageError(
                f"{STATE / service.name} has the data of an earlier service; move it away first"
            )


def java_environment() -> dict[str, str]:
    """Return the variables with which a service finds this shell's Java."""
    if home := os.environ.get("JAVA_HOME"):
        return {"JAVA_HOME": home}
    program = shutil.which("java")
    if program is None or program == shutil.which("java", path=_SYSTEM_PATH):
        return {}
    return {"PATH": f"{Path(program).parent}:{_SYSTEM_PATH}"}


def install(
    services: Sequence[SystemdService], folder: Path, secrets: Sequence[Path], changes: InitChanges
) -> None:
    """Create the user and the units, and start each service. Raises OSError."""
    _create_user(changes)
    for path in secrets:
        if path.name not in _ADMINISTRATORS_ONLY:
            shutil.chown(path, USER)
    changes.on_failure(partial(_run, "systemctl", "daemon-reload"))
    _install_unless_present(TEMPLATE, changes)
    for service in services:
        if service.name == "bridge":
            _install_unless_present(BRIDGE_LIMITS, changes)
        changes.create_file(_drop_in(service), drop_in_text(service, folder).encode())
    _run("systemctl", "daemon-reload")
    changes.create_folder(STATE)
    for service in services:
        _start(service, changes)


def drop_in_text(service: SystemdService, folder: Path) -> str:
    """Return the unit's lines for this installation and this folder."""
    settings = folder / f"{service.name}.toml"
    command = [sys.executable, "-P", "-m", "orderwire", service.name, "--config", str(settings)]
    lines = [
        "# Written by `orderwire init`.",
        "[Service]",
        "ExecStart=",
        f"ExecStart={' '.join(_quoted(each.replace('$', '$$')) for each in command)}",
        *(f"Environment={_quoted(f'{key}={text}')}" for key, text in service.environment.items()),
    ]
    return "\n".join(lines) + "\n"


def _quoted(text: str) -> str:
    """Return one word of a unit file; see systemd.syntax(7)."""
    escapes = {"\\": "\\\\", '"': '\\"', "%": "%%", "\n": "\\n", "\r": "\\r"}
    return f'"{text.translate(str.maketrans(escapes))}"'


def _unit(service: SystemdService) -> str:
    return f"orderwire@{service.name}"


def _drop_in(service: SystemdService) -> Path:
    return UNITS / f"{_unit(service)}.service.d" / "20-paths.conf"


def _require_visible(path: Path, what: str, remedy: str) -> None:
    for each in path, path.resolve():
        if any(map(each.is_relative_to, _HIDDEN)):
            raise click.UsageError(f"a service cannot read {what} {each}; {remedy}")
        existing = next(folder for folder in (each, *each.parents) if folder.is_dir())
        if not is_readable_by_all(existing):
            raise click.UsageError(
                f"the user {USER} cannot enter {existing}; run chmod o+x on it and its parents"
            )


def _create_user(changes: InitChanges) -> None:
    with suppress(KeyError):
        pwd.getpwnam(USER)
        return
    _run("useradd", "--system", "--user-group", "--shell", "/usr/sbin/nologin", USER)
    changes.on_failure(partial(_run, "userdel", USER))


def _install_unless_present(name: str, changes: InitChanges) -> None:
    shipped = packaged("systemd", *name.split("/"))
    if not os.path.lexists(UNITS / name):
        changes.create_file(UNITS / name, shipped)
    elif (UNITS / name).read_bytes() != shipped:
        progress(f"note: {UNITS / name} differs from this release's, and stays as it is")


def _start(service: SystemdService, changes: InitChanges) -> None:
    unit = _unit(service)
    began = f"@{time.time():.6f}"
    changes.on_failure(partial(_remove, service, had_state=(STATE / service.name).exists()))
    progress(f"starting {unit}")
    try:
        _run("systemctl", "enable", "--now", unit)
        problem = _await_ready(service)
    except OSError as error:
        options = f"--unit={unit}", f"--since={began}", f"--lines={_JOURNAL_LINES}", "--output=cat"
        with suppress(OSError):
            _run("journalctl", "--sync")
        raise OSError(f"{error}\n{_run('journalctl', '--no-pager', *options)}") from None
    if problem:
        progress(f"warning: {unit} runs, but is not ready: {problem}")


def _await_ready(service: SystemdService) -> str:
    """Return why it is not ready in time, or "". Raises OSError if it has ended."""
    deadline = time.monotonic() + service.start_s
    while True:
        problem = _why_unready(service.http)
        state = _properties(_unit(service), "ActiveState", "NRestarts")
        if state != {"ActiveState": "active", "NRestarts": "0"}:
            raise OSError(f"{_unit(service)} has ended")
        if not problem or time.monotonic() >= deadline:
            return problem
        time.sleep(_POLL_S)


def _why_unready(http: str) -> str:
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with without_proxy.open(f"http://{http}/readyz", timeout=_COMMAND_S):
            return ""
    except urllib.error.HTTPError as error:
        with error:
            return "; ".join(error.read().decode(errors="replace").splitlines())
    except OSError:
        return f"{http} does not respond"


def _remove(service: SystemdService, *, had_state: bool) -> None:
    """Stop a service, and remove its state, in which `check` has found nothing."""
    _run("systemctl", "disable", "--now", _unit(service))
    with suppress(OSError):  # unless it has failed, systemd has already forgotten it
        _run("systemctl", "reset-failed", _unit(service))
    state = STATE / service.name
    for path in contents(state):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    if state.exists() and not had_state:
        state.rmdir()


def _is(unit: str, state: str) -> bool:
    try:
        _run("systemctl", f"is-{state}", "--quiet", unit)
    except OSError:
        return False
    return True


def _properties(unit: str, *names: str) -> Mapping[str, str]:
    lines = _run("systemctl", "show", f"--property={','.join(names)}", unit).splitlines()
    return dict(line.partition("=")[::2] for line in lines)


def _run(*command: str) -> str:
    """Return a program's output. Raises OSError."""
    program = shutil.which(command[0]) or shutil.which(command[0], path=_SYSTEM_PATH) or command[0]
    try:
        done = subprocess.run(
            [program, *command[1:]],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_COMMAND_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OSError(f"`{' '.join(command)}` has not ended after {_COMMAND_S} s") from None
    if done.returncode:
        raise OSError(f"`{' '.join(command)}` has failed: {done.stderr.strip()}")
    return done.stdout.strip()
