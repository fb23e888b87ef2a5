"""A broker, and a participant that is connected to a command."""

import subprocess
import sys
import uuid
from contextlib import ExitStack

import pytest
from loopback import free_members

from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant


@pytest.fixture(scope="session")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data", tied=True) as broker:
        yield broker.address


@pytest.fixture
def name():
    return uuid.uuid4().hex


@pytest.fixture
def members():
    return free_members("ana", "cli")


@pytest.fixture
def ana(members):
    with Participant("ana", members=members) as participant:
        yield participant
        participant.close(linger_s=0)


@pytest.fixture
def start(members):
    """Start a command as the other member."""
    group = ["--me=cli", *(f"--member={name}={address}" for name, address in members.items())]
    with ExitStack() as stack:

        def run(*arguments):
            command = [sys.executable, "-m", "orderwire", *map(str, arguments), *group]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield run
