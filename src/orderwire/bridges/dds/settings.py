"""Cyclone's configuration, from the environment of a robot."""

import logging
import os
import re
from pathlib import Path
from xml.sax.saxutils import quoteattr

from orderwire.bridges.dds.interfaces import Interface, Interfaces

_LOG = logging.getLogger(__name__)

_LOCALHOST = "127.0.0.1"
_WITHOUT_STATIC_PEERS = ("foxy", "galactic", "humble")
"""Releases whose nodes ignore ROS_STATIC_PEERS."""
_COMMENT = re.compile(r"<!--.*?-->|<\?.*?\?>", re.DOTALL)
_SHARED_MEMORY = re.compile(
    r"<(SharedMemory|PubSubMessageExchange)\b(?:[^<>]*/>|.*?</\1\s*>)", re.DOTALL | re.IGNORECASE
)
_OWN_NETWORK = re.compile(r"<(Interfaces|NetworkInterface|Transport|UseIPv6)", re.IGNORECASE)
_LOOPBACK = re.compile(
    r"""<NetworkInterface\b[^<>]*["'](lo|127\.0\.0\.1)["']|"""
    r"<NetworkInterfaceAddress>\s*(lo|localhost|127\.0\.0\.1)\s*<",
    re.IGNORECASE,
)


def configuration(*, key_hashes: bool = True, interfaces: Interfaces | None = None) -> str:
    """Return Cyclone's settings: our own, ROS 2's discovery variables, then CYCLONEDDS_URI.

    Without `key_hashes`, Fast DDS ignores the deletion of a reader, and its writers keep waiting
    for that reader's acknowledgements. With them, all keyed samples are sent with one key's hash.
    `interfaces` is used only if no setting selects an interface.
    """
    given = os.environ.get("CYCLONEDDS_URI", "")
    # Cyclone also accepts XML fragments that are not well-formed, so no XML parser is used.
    expanded = _COMMENT.sub("", ",".join(map(_file_content, given.split(","))))
    if _SHARED_MEMORY.search(expanded):  # the package has no iceoryx plugin
        _LOG.info("ignoring the shared-memory settings of CYCLONEDDS_URI; the bridge uses UDP")
        given = _SHARED_MEMORY.sub("", expanded)
    settings = [
        # Otherwise a Fast DDS 3 peer reports a match and nothing arrives.
        "<Compatibility><IgnoreTypeInformation>1.15</IgnoreTypeInformation></Compatibility>",
        '<Internal><SocketReceiveBufferSize max="16MiB"/></Internal>',
        # Replacing a writer blocks all topics for this long if one of its readers is dead.
        "<Internal><WriterLingerDuration>200ms</WriterLingerDuration></Internal>",
        # A keep-last writer requests acknowledgements only after a pause of this length.
        '<Internal><HeartbeatInterval minsched="50ms">250us</HeartbeatInterval></Internal>',
        "<Internal><GenerateKeyhash>true</GenerateKeyhash></Internal>" if key_hashes else "",
        *_discovery(has_loopback=bool(_LOOPBACK.search(expanded))),
        given,
    ]
    if interfaces is not None and not _OWN_NETWORK.search("".join([*settings, expanded])):
        settings.insert(0, _selection(interfaces.choose()))
    return ",".join(filter(None, settings))


def _selection(interfaces: list[Interface]) -> str:
    """Return the XML that selects the given network interfaces, or "" if there are none.

    Multicast works on Linux's loopback interface, although it lacks the flag.
    """
    listed = ""
    for each in interfaces:
        multicast = "true" if each.is_loopback else "default"
        listed += f'<NetworkInterface name={quoteattr(each.name)} multicast="{multicast}"/>'
    return listed and f"<General><Interfaces>{listed}</Interfaces></General>"


def _file_content(source: str) -> str:
    """Return the text of a file. Anything else is left for Cyclone to parse or to report."""
    try:
        return Path(source.strip().removeprefix("file://")).read_text("utf-8-sig", "replace")
    except OSError:
        return source


def _discovery(*, has_loopback: bool) -> list[str]:
    """Return the XML settings that correspond to ROS 2's discovery variables.

    `has_loopback`: the user selects the loopback interface, which Cyclone does not allow twice.
    """
    settings = []
    peers = [each for each in os.environ.get("ROS_STATIC_PEERS", "").split(";") if each]
    only_local = os.environ.get("ROS_LOCALHOST_ONLY") == "1"
    if only_local and os.environ.get("ROS_DISTRO") in _WITHOUT_STATIC_PEERS:
        peers = []
    if only_local or os.environ.get("ROS_AUTOMATIC_DISCOVERY_RANGE") == "LOCALHOST":
        # Humble's nodes announce themselves by multicast on the loopback interface, and Jazzy's
        # by unicast. Fast DDS does so even if the interface lacks the multicast flag.
        multicast = "spdp" if only_local and not peers else "false"
        general = f"<AllowMulticast>{multicast}</AllowMulticast>"
        if not (peers or has_loopback):
            interface = f'<NetworkInterface address="{_LOCALHOST}" multicast="true"/>'
            general += f"<Interfaces>{interface}</Interfaces>"
        settings.append(f"<General>{general}</General>")
        peers.append(_LOCALHOST)
    if peers:  # by default, Cyclone stops contacting an unresponsive peer after 30 s
        listed = "".join(f'<Peer address={quoteattr(each)} PruneDelay="inf"/>' for each in peers)
        settings.append(
            f"<Discovery><ParticipantIndex>auto</ParticipantIndex><Peers>{listed}</Peers></Discovery>"
        )
    return settings
