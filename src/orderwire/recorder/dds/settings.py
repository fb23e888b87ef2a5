"""Cyclone's configuration, from the environment of a robot.

Cyclone also accepts XML fragments that are not well-formed, so no XML parser is used.
"""

import logging
import os
import re
from pathlib import Path
from xml.sax.saxutils import quoteattr

from orderwire.base.text import encoding_of
from orderwire.recorder.dds.interfaces import DdsNetwork, Interfaces

_LOG = logging.getLogger(__name__)

RECEIVE_BUFFER_MIB = 16
"""What the bridge requests. The kernel may grant less."""
_LOCALHOST = "127.0.0.1"
_WITHOUT_STATIC_PEERS = ("foxy", "galactic", "humble")
"""Releases whose nodes ignore ROS_STATIC_PEERS."""
_COMMENT = re.compile(r"<!--.*?-->|<\?.*?\?>", re.DOTALL)
_SHARED_MEMORY = re.compile(
    r"<(SharedMemory|PubSubMessageExchange)\b(?:[^<>]*/>|.*?</\1\s*>)", re.DOTALL | re.IGNORECASE
)
_VARIABLE = re.compile(r"\$\{(\w+)(?::-([^${}]*))?\}")
_DOMAIN_ID = r"""(<Domain\s+id\s*=\s*["']|<Id>)\s*%d\s*(?=["'<])"""
_NUMBERED_DOMAIN = re.compile(
    r"""<Domain\s+id\s*=\s*["']\s*\d+\s*["']\s*(?:/>|>.*?</Domain\s*>)""", re.DOTALL | re.I
)
_OTHER_TRANSPORT = re.compile(
    r"<Transport>\s*(?:udp6|tcp|raweth|none)|<UseIPv6>\s*true|"
    r"<ExternalNetwork(?:Address|Mask)>\s*[1-9]",
    re.IGNORECASE,
)
_OLD_INTERFACE = re.compile(
    r"<NetworkInterfaceAddress>\s*([^<>]*?)\s*</(?:NetworkInterfaceAddress\s*)?>", re.IGNORECASE
)
_INTERFACE = re.compile(r"<NetworkInterface(?=[\s/>])", re.IGNORECASE)
_SELECTED = re.compile(
    r"""<NetworkInterface\b[^<>]*?\s(?:name|address)\s*=\s*["'](?!localhost)([^"']+)""", re.I
)
_BY_ADDRESS = re.compile(r"""(<NetworkInterface\b[^<>]*?\s)address\s*=\s*["']([\d.]+)["']""", re.I)
_PRESENCE = re.compile(r"""\spresence_required\s*=\s*["'][^"']*["']""", re.IGNORECASE)
_AUTOMATIC = re.compile(r"""autodetermine\s*=\s*["']true""", re.IGNORECASE)
_LOOPBACK = re.compile(r"""<NetworkInterface\b[^<>]*["'](lo|localhost|127\.0\.0\.\d+)["']""", re.I)
_PEER = re.compile(
    r"""(<Peer\s[^<>]*?address\s*=\s*["'])([\w.:/-]+)(["'][^<>]*?(?:/>|>\s*</Peer\s*>))""", re.I
)
_UNICAST_DISCOVERY = re.compile(r"<Peer\s|<AllowMulticast>\s*false", re.IGNORECASE)
_FIXED_INDEX = re.compile(r"(<ParticipantIndex>\s*)\d+", re.IGNORECASE)


class CycloneSettings:
    """Cyclone's settings: our own, ROS 2's discovery variables, then CYCLONEDDS_URI."""

    def __init__(self, domain_id: int = 0, *, key_hashes: bool = True) -> None:
        """Read the environment.

        Without `key_hashes`, Fast DDS ignores the deletion of a reader, and its writers keep
        waiting for that reader's acknowledgements. With them, all keyed samples are sent with one
        key's hash.
        """
        self.domain_id = domain_id
        self._last_names: dict[str, str] = {}
        """The interface that has last had each selected address."""
        given = given_settings(domain_id)
        if _SHARED_MEMORY.search(given):  # the package has no iceoryx plugin
            _LOG.info("ignoring the shared-memory settings of CYCLONEDDS_URI; the bridge uses UDP")
            given = _SHARED_MEMORY.sub("", given)
        given = _OLD_INTERFACE.sub(_interface_list, given)
        self._text = _joined(
            # Otherwise a Fast DDS 3 peer reports a match and nothing arrives.
            "<Compatibility><IgnoreTypeInformation>1.15</IgnoreTypeInformation></Compatibility>",
            f'<Internal><SocketReceiveBufferSize max="{RECEIVE_BUFFER_MIB}MiB"/></Internal>',
            # Replacing a writer blocks all topics for this long if one of its readers is dead.
            "<Internal><WriterLingerDuration>200ms</WriterLingerDuration></Internal>",
            # A keep-last writer requests acknowledgements only after a pause of this length.
            '<Internal><HeartbeatInterval minsched="50ms">250us</HeartbeatInterval></Internal>',
            "<Internal><GenerateKeyhash>true</GenerateKeyhash></Internal>" if key_hashes else "",
            # By default, Cyclone stops contacting an unresponsive static peer after 30 s.
            "<Discovery><InitialLocatorPruneDelay>inf</InitialLocatorPruneDelay></Discovery>",
            *_discovery(has_loopback=bool(_LOOPBACK.search(given))),
            given,
        )

    def interfaces(self) -> Interfaces | None:
        """Return what follows the network, or `None` unless DDS uses plain UDP over IPv4."""
        if _OTHER_TRANSPORT.search(self._text):
            return None
        peers = {match[2] for match in _PEER.finditer(self._text)}
        return Interfaces(peers, watches_all=bool(_INTERFACE.search(self._text)))

    def absent_interfaces(self, network: DdsNetwork) -> list[str]:
        """Return the selected names and addresses that are missing. A subnet is not checked."""
        present = {value for each in network.interfaces for value in (each.name, each.address)}
        selected = _SELECTED.findall(self._following(network)) if network.interfaces else []
        return [each for each in selected if each not in present and not each.endswith(".0")]

    def _following(self, network: DdsNetwork) -> str:
        """Return the settings, in which a selected address that is gone names its interface."""
        names = {each.address: each.name for each in network.interfaces}

        def selection(match: re.Match[str]) -> str:
            address = match[2]
            if address in names:
                self._last_names[address] = names[address]
            elif address in self._last_names:
                return f"{match[1]}name={quoteattr(self._last_names[address])}"
            return match[0]

        return _BY_ADDRESS.sub(selection, self._text)

    def text(self, network: DdsNetwork, *, is_rejoining: bool = False) -> str:
        """Return the XML for a participant on this network, and on the loopback interface.

        `is_rejoining`: an earlier participant still has its ports.
        """
        text = self._following(network)
        if is_rejoining:
            text = _FIXED_INDEX.sub(r"\1auto", text)
        if network.interfaces:
            text = _PEER.sub(lambda match: _resolved_peer(match, network), text)
            text = _INTERFACE.sub(r'\g<0> presence_required="false"', _PRESENCE.sub("", text))
            text = _joined(_selection(network, text), text)
        return _joined(
            f"<Discovery><ExternalDomainId>{self.domain_id}</ExternalDomainId></Discovery>", text
        )


def configuration(*, key_hashes: bool = True) -> str:
    """Return the settings for domain 0, without a choice of interfaces."""
    return CycloneSettings(key_hashes=key_hashes).text(DdsNetwork())


def given_settings(domain_id: int) -> str:
    """Return the text of CYCLONEDDS_URI and of its files, with what applies to this domain.

    That part then applies to any domain, because the id inside this process is another one.
    """
    variables = os.environ | {"CYCLONEDDS_DOMAIN_ID": str(domain_id)}

    def expanded(text: str) -> str:
        return _VARIABLE.sub(lambda it: variables.get(it[1]) or it[2] or it[0], text)

    sources = expanded(os.environ.get("CYCLONEDDS_URI", "")).split(",")
    text = expanded(_COMMENT.sub("", ",".join(map(_file_content, sources))))
    text = re.sub(_DOMAIN_ID % domain_id, r"\1any", text, flags=re.IGNORECASE)
    return _NUMBERED_DOMAIN.sub("", text)


def _joined(*settings: str) -> str:
    return ",".join(filter(str.strip, settings))


def _interface_list(match: re.Match[str]) -> str:
    """Translate Cyclone's deprecated setting, which cannot be combined with further interfaces."""
    if (value := match[1]).lower() == "auto":
        return ""
    attribute = "address" if value == "localhost" or value[:1].isdigit() else "name"
    return f"<Interfaces><NetworkInterface {attribute}={quoteattr(value)}/></Interfaces>"


def _resolved_peer(match: re.Match[str], network: DdsNetwork) -> str:
    address = network.peers.get(match[2])
    return f"{match[1]}{address}{match[3]}" if address else ""


def _selection(network: DdsNetwork, settings: str) -> str:
    """Return the XML that adds the interfaces which `settings` do not select.

    Multicast works on Linux's loopback interface, although it lacks the flag. Cyclone contacts
    static peers through the interface with the highest priority, so that must be another one.
    """
    is_alone = all(each.is_loopback for each in network.interfaces)
    has_loopback = _LOOPBACK.search(settings) or (is_alone and _AUTOMATIC.search(settings))
    priority = "-1" if _UNICAST_DISCOVERY.search(settings) else "default"
    listed = ""
    for each in network.interfaces:
        element = f'<NetworkInterface name={quoteattr(each.name)} presence_required="false"'
        if each.is_loopback and not has_loopback:
            listed += f'{element} multicast="true" priority="{priority}"/>'
        elif not (each.is_loopback or _INTERFACE.search(settings)):
            listed += f"{element}/>"
    return listed and f"<General><Interfaces>{listed}</Interfaces></General>"


def _file_content(source: str) -> str:
    """Return the text of a file. Anything else is left for Cyclone to parse or to report."""
    try:
        data = Path(source.strip().removeprefix("file://")).read_bytes()
    except OSError:
        return source
    return data.decode(encoding_of(data), "replace")  # Cyclone allows any bytes in comments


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
    if peers:
        listed = "".join(f"<Peer address={quoteattr(each)}/>" for each in peers)
        settings.append(
            f"<Discovery><ParticipantIndex>auto</ParticipantIndex><Peers>{listed}</Peers></Discovery>"
        )
    return settings
