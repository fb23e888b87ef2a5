"""The user's CYCLONEDDS_URI applies to the bridge's participants, in each of its forms."""

import pytest
from view_cluster import until

from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.rejoining import DdsRejoining
from orderwire.recorder.dds.settings import CycloneSettings
from orderwire.recorder.report import Report

pytestmark = pytest.mark.needs("root")

TAG = "<Discovery><Tag>robot</Tag></Discovery>"
OTHER_TAG = TAG.replace("robot", "other")
INTERFACES = (
    '<NetworkInterface name="wlan9" presence_required="true"/><NetworkInterface name="eth0"/>'
)


def join(stack):
    settings = CycloneSettings(7)
    node = DdsRejoining(settings, Report()).join(
        lambda network: DdsNode(7, "bridge", settings=settings, network=network)
    )
    stack.callback(node.close)
    return node


@pytest.mark.parametrize("is_file", [False, True])
@pytest.mark.parametrize(
    "text",
    [
        f'<CycloneDDS><Domain id="7">{TAG}</Domain><Domain id="0">{OTHER_TAG}</Domain></>',
        f"<CycloneDDS><Domain id='${{ROBOT_DOMAIN}}'>{TAG}</Domain></CycloneDDS>",
        f'<CycloneDDS><Domain id="${{UNSET_DOMAIN:-7}}">{TAG}</></>',
        f"\r\n<CycloneDDS><Domain><Id>7</Id>{TAG}</Domain></CycloneDDS>\r\n",
        f"<CycloneDDS><Domain>{TAG}<General><Interfaces>{INTERFACES}</></></></>",
    ],
    ids=["two-domains", "variable", "default", "element", "absent-interface"],
)
def test_a_node_with_the_users_tag_is_found(
    stack, host, monkeypatch, tmp_path, caplog, text, is_file
):
    from cyclonedds.domain import Domain, DomainParticipant

    (tmp_path / "robot.xml").write_text(text)
    monkeypatch.setenv("ROBOT_DOMAIN", "7")
    monkeypatch.setenv("CYCLONEDDS_URI", f"file://{tmp_path}/robot.xml" if is_file else text)
    node = join(stack)
    stack.callback(Domain(7, TAG).__del__)
    _application = DomainParticipant(7)

    def has_peer():
        list(node.participants())
        return node.peers

    until(has_peer)
    assert len(caplog.records) == ("selects wlan9" in caplog.text) == ("wlan9" in text)


def test_settings_that_allow_no_further_interface_still_work(stack, host, monkeypatch, caplog):
    monkeypatch.setenv("CYCLONEDDS_URI", "<General><PreferMulticast>true</></>")
    join(stack)
    assert "cannot add the loopback interface" in caplog.text


def test_an_interface_that_is_left_out_is_named(stack, host, caplog):
    host.behind(masquerade=False)
    join(stack)
    assert "not looking for DDS nodes on the interface inner;" in caplog.text


def test_wrong_settings_are_an_error(stack, host, monkeypatch):
    monkeypatch.setenv("CYCLONEDDS_URI", "<General><Unknown/></General>")
    with pytest.raises(OSError, match="cannot join DDS domain 7; check the network and CYCLONE"):
        join(stack)
