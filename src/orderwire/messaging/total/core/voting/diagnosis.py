"""Explains to an operator why a voter is in no working view."""

from orderwire.messaging.total.core.voting.service import VotingService

_FOUND = "stop one surviving voter, and run `orderwire group found --state DIR` on its directory"


def diagnosis(service: VotingService, group: str) -> str:
    """Describe what this voter waits for, with the remedy."""
    name = service.settings.name
    alive = service.voters_heard()
    names = {each.name for each in alive}
    if name in names:
        return f"another voter is named {name!r}; stop it, or use another name"
    own = service.heartbeat()
    if service.has_majority():
        if own.supports is not None and name in service.on_probation:
            return f"{name!r} has failed repeatedly, so group {group!r} delays its readmission"
        if unreached := [it.sender.name for it in alive.values() if it.run not in own.reaches]:
            return (
                f"{name!r} has no response from the relay of {_listed(unreached)}; give the voters "
                "a relay_port= that the firewall passes"
            )
        return (
            f"the voters of group {group!r} have formed no view with this member; check that it "
            "can reach all of them"
        )
    states = (own, *alive.values())
    is_new = not any(each.founding for each in states) and not service.ancestry.is_told_to_found
    is_durable = any(each.sender.is_durable for each in states)
    if missing := [each for each in service.settings.voters if each not in (*names, name)]:
        needs = "all voters to begin" if is_new else "a majority of voters"
        remedy = f"; if they are lost for good, {_FOUND}" if is_durable and not is_new else ""
        return (
            f"group {group!r} needs {needs}, each with a writer or reader in this order and the "
            f"same protocol version, but has no response from {_listed(missing)}{remedy}"
        )
    if not is_new and 2 * sum(each.is_bound for each in states) <= len(states):
        remedy = _FOUND if is_durable else "restart them all if this lasts"
        return f"most voters of group {group!r} have lost their votes or are fenced; {remedy}"
    return f"the voters of group {group!r} do not reach each other"


def _listed(names: list[str]) -> str:
    return ", ".join(map(repr, names))
