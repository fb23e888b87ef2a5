"""A bridge keeps its default spool after an upgrade, and when the deployment gains hosts."""

import click
import msgspec
import pytest

from orderwire.cli.bridge.spooling import with_default_spool


class Options(msgspec.Struct):
    address: str
    me: str = ""
    brokers: str | None = None
    spool: object = None


def spool_for(address):
    with click.Context(click.Command("mqtt")):
        return with_default_spool(Options(address), ["plant/#"]).spool


def test_a_longer_list_takes_the_spool_over_and_another_address_does_not(state_home):
    (spool_for("b:1") / "marker").touch()
    assert not (spool_for("x:1,y:1,z:1") / "marker").exists()
    assert (spool_for("a:1,b:1,d:1") / "marker").exists()
    assert (spool_for("a:1,b:1,c:1,d:1,e:1") / "marker").exists()


@pytest.mark.parametrize(
    ("kind", "options", "released_name"),
    [
        ("mqtt", {"url": "mqtt://plant"}, "mqtt-b8e87433a1-f1f10d65e7"),
        ("ros2", {"dds_domain": 7}, "ros2-6588862d0e-f1f10d65e7"),
    ],
)
def test_default_spools_keep_their_released_names(state_home, kind, options, released_name):
    with click.Context(click.Command(kind)) as context:
        context.params = options
        assert with_default_spool(Options("b:1"), ["plant/#"]).spool.name == released_name
