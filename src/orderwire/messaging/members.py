"""Static membership: a fixed list of names and addresses."""

from collections.abc import Mapping
from contextlib import suppress

from orderwire.base import GROUP_SIZE_MAX, LocalProtocolError, ProcessId
from orderwire.net.addresses import is_loopback, join_address, split_address
from orderwire.net.datagram import Address

NAME_BYTES_MAX = 64


class GroupMembers:
    """The members of a group: names in the order of their ids, and addresses.

    Ids follow the sorted names, numerically if all are numbers, so every member computes the same
    ids. Raises LocalProtocolError.
    """

    def __init__(self, addresses: Mapping[str, str] | Mapping[int, str]) -> None:
        if addresses and not isinstance(addresses, Mapping):
            raise LocalProtocolError(
                f"members={addresses!r} must be a mapping of names to addresses, as"
                " {'name': 'host:port'}"
            )
        if not addresses:
            raise LocalProtocolError(
                "members is empty: list every member, this one included, as {'name': 'host:port'}"
            )
        if len(addresses) > GROUP_SIZE_MAX:
            raise LocalProtocolError(
                f"too many members: {len(addresses)}, at most {GROUP_SIZE_MAX}"
            )
        by_name = {str(name): address for name, address in addresses.items()}
        if len(by_name) < len(addresses):
            raise LocalProtocolError("two members have the same name")
        numbered = all(name.isdecimal() for name in by_name)
        self.names = tuple(sorted(by_name, key=lambda name: (int(name) if numbered else 0, name)))
        for name in self.names:
            if not name or len(name.encode()) > NAME_BYTES_MAX or not name.isprintable():
                raise LocalProtocolError(
                    f"member name {name!r} must be 1 to {NAME_BYTES_MAX} printable bytes"
                )
        self.addresses: dict[ProcessId, Address] = {
            ProcessId(at): _parse(name, by_name[name]) for at, name in enumerate(self.names)
        }
        taken: dict[Address, str] = {}
        for at, name in enumerate(self.names):
            address = self.addresses[ProcessId(at)]
            if not address[1] and len(self.names) > 1:
                raise LocalProtocolError(
                    f"member {name!r} has port 0, so other members cannot connect to it; specify "
                    "a port"
                )
            if address in taken:
                raise LocalProtocolError(
                    f"members {taken[address]!r} and {name!r} have the same address"
                    f" {join_address(*address)}"
                )
            taken[address] = name

    def id_of(self, name: str | int) -> ProcessId:
        """Return the id of this member.  Raises LocalProtocolError."""
        try:
            return ProcessId(self.names.index(str(name)))
        except ValueError:
            raise LocalProtocolError(
                f"{name!r} is not a member; members are {', '.join(self.names)}"
            ) from None

    @property
    def present(self) -> dict[ProcessId, str]:
        """Names by id."""
        return {ProcessId(at): name for at, name in enumerate(self.names)}

    @property
    def group(self) -> str:
        """The list of names, which must be equal at all members."""
        return "\n".join(self.names)

    def address_of(self, member: ProcessId) -> Address:
        """Return the address of a member's data sockets."""
        return self.addresses[member]

    @property
    def on_one_machine(self) -> bool:
        """Whether all addresses are loopback ones: then one clock serves all members."""
        return all(is_loopback(host) for host, _ in self.addresses.values())


def listed(
    members: Mapping[str, str] | Mapping[int, str], me: str | int, *, insecure: bool
) -> GroupMembers:
    """Validate a member list and our own address in it. Raises LocalProtocolError."""
    found = GroupMembers(members)
    identity = found.id_of(me)
    name, host = found.names[identity], found.address_of(identity)[0]
    if not is_loopback(host) and not insecure:
        raise LocalProtocolError(
            f"{name!r} would listen on the non-loopback address {host} without encryption or "
            "authentication; use a loopback address, pass credentials= (--tls-cert), or pass "
            "insecure=True if you trust this network"
        )
    if is_loopback(host) and not found.on_one_machine:
        raise LocalProtocolError(
            f"{name!r} has the loopback address {host}, where members on other hosts cannot reach "
            "it; use a routable address"
        )
    return found


def _parse(name: str, address: str) -> Address:
    with suppress(LocalProtocolError):
        return split_address(str(address))
    raise LocalProtocolError(
        f"address {address!r} of member {name!r} must be 'host:port',"
        " such as '127.0.0.1:7400' or '[::1]:7400'"
    )
