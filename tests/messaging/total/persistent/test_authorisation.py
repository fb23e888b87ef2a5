"""A stream that its login may not append fails before its first sample is ordered."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from apache_kafka import running_kafka
from broker_harness.persistent_topics import administer, asynchronous, consume, persistent
from broker_harness.transactional import create
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)
from discovered import until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Participant
from orderwire.server.broker import BrokerProcess
from orderwire.spool.failures import AppendDeniedError
from orderwire.spool.stream import Stream
from orderwire.spool.timeline import Timeline

each_appender = pytest.mark.parametrize("is_spooled", [False, True], ids=["memory", "spool"])


@pytest.fixture(
    scope="module", params=["orderwire", pytest.param("apache", marks=pytest.mark.needs("maven"))]
)
def authorizing(request, tmp_path_factory):
    """Brokers that allow everything on a topic without ACLs."""
    folder = tmp_path_factory.mktemp("log")
    if request.param == "apache":
        authorizer = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"
        with running_kafka(folder, authorizer, "allow.everyone.if.no.acl.found=true") as address:
            yield address
    else:
        with BrokerProcess.start(folder / "data", "--authorize", "--allow-without-acl") as broker:
            yield broker.address


async def allow_only(brokers, name, operation):
    subject = ResourceType.TOPIC, create(brokers, name, 1), ResourcePatternType.LITERAL
    binding = AclBinding(*subject, "User:ANONYMOUS", "*", operation, AclPermissionType.ALLOW)
    administer(brokers, "create_acls", binding)
    admin = AdminClient({"bootstrap.servers": brokers})
    await until(
        lambda: admin.describe_acls(
            AclBindingFilter(*subject, None, None, AclOperation.ANY, AclPermissionType.ANY)
        ).result(DEADLINE_S)
    )


@asynccontextmanager
async def checked_stream(brokers, name, spool):
    """Yield an appender, and a stream with two samples that are not ordered yet."""
    async with Participant("a", members=free_members("a"), brokers=brokers, spool=spool) as a:
        endpoints = a._persistent
        endpoints.start_status("the test")
        appender = endpoints._appender
        buffer = appender.incoming if spool else appender.buffer
        stream = Stream(name, persistent(name).durability, "a", None, buffer)
        stream.timeline = Timeline.begin(endpoints._wall)
        stream.needs_authorisation = True
        appender.open(stream)
        stream.reserve(10)
        stream.reserve(10)
        await stream.prepared.wait()
        yield appender, stream
        assert not buffer.samples


@each_appender
@pytest.mark.parametrize("operation", [AclOperation.READ, AclOperation.DESCRIBE_CONFIGS])
@asynchronous
async def test_a_login_that_may_not_write_fails(authorizing, name, is_spooled, operation, tmp_path):
    await allow_only(authorizing, name, operation)
    async with checked_stream(authorizing, name, tmp_path if is_spooled else None) as opened:
        appender, stream = opened
        assert stream.failure
        with pytest.raises(AppendDeniedError, match="2 samples are unacknowledged, and none is"):
            await appender.flush([stream], DEADLINE_S)


@asynchronous
async def test_the_right_to_write_is_enough(authorizing, name):
    await allow_only(authorizing, name, AclOperation.WRITE)
    async with checked_stream(authorizing, name, None) as (_, stream):
        assert not stream.failure
        stream.logged_elsewhere(2)


@each_appender
@asynchronous
async def test_samples_that_another_process_has_logged_end_a_flush(
    brokers, name, is_spooled, tmp_path
):
    async with checked_stream(brokers, name, tmp_path if is_spooled else None) as (
        appender,
        stream,
    ):
        flushing = asyncio.create_task(appender.flush([stream], DEADLINE_S))
        stream.logged_elsewhere(1)
        assert not (await asyncio.wait([flushing], timeout=0.2))[0]
        stream.logged_elsewhere(1)
        await flushing
        assert not stream.failure
        assert not is_spooled or not appender.status().samples
    assert not consume(brokers, name)
