"""Compares a robot's recording with what ordinary ROS 2 tools get. It shares no code with either.

`gap-missed` requires that each published message is a row, kept or listed, and so also each that
the subscriber on the robot got. These rules add:

- `address-loss`: A message that the subscriber got while the host had no address, or just after
  that, has a row unless it is kept. Only a restart, a suspension or a fault of the spool or the log
  excuses it; being listed does not. The subscriber must have got some.
- `buffer-warning`: Each bridge with small receive buffers warns of them.
- `window-file`: rosbags reads the saved window of each incident. It has each logged message that
  the subscriber got, from 1 s after its start until 3 s before its end, with equal content. An
  alarm without a definition is in one of the files.
- `window-latched`: That file has exactly the latched messages that a subscriber got which joined at
  its start. Only corruption of the ring excuses a missing one.
"""

from collections.abc import Callable, Iterable, Iterator

from orderwire_lab.chaos.edge.checker import is_near_downtime
from orderwire_lab.chaos.edge.history import CLOCK_S, Event, Site, broken_rules
from orderwire_lab.chaos.edge.plan import CALIBRATION, WATCHDOG

_ARRIVAL_S = 3.0
"""A file selects by the time of arrival, which is at most this long after the publication."""


def _got(site: Site) -> list[Event]:
    return [site.published[e["id"]] for e in site.of["received"] if e["id"] in site.published]


def got_offline(site: Site) -> list[Event]:
    """Return the messages that the subscriber got during a fault of the address."""
    faults = site.of["address"]
    return [sent for sent in _got(site) if any(e["began"] < sent["at"] < e["at"] for e in faults)]


def address_loss(site: Site) -> Iterator[str]:
    """A lost address costs no message of the host's own nodes."""
    got = got_offline(site)
    if site.of["address"] and not got:
        yield "the subscriber got nothing without an address, so nothing can be compared"
    missing = [
        sent["id"]
        for sent in got
        if sent["fate"] == "row"
        and sent["id"] not in site.copies
        and sent["id"] not in site.corrupt
        and not site.is_lost_unseen(sent)
        and not (is_near_downtime(site, sent) and (len(site.ends) > 1 or site.of["suspended"]))
    ]
    if missing:
        yield f"{len(missing)} of the subscriber's {len(got)} have no row, such as {missing[0]}"


def buffer_warning(site: Site) -> Iterator[str]:
    """A bridge warns of small buffers, whether or not they have cost a frame."""
    for end in site.ends if site.of["filmed"] else ():
        if "receive buffer" not in end["log"]:
            yield "a bridge has not warned of its small receive buffer"


def window_file(site: Site) -> Iterator[str]:
    """Another reader finds the subscriber's messages in each saved window."""
    checksums = {each["id"]: each["crc"] for each in site.of["received"]}
    for saved in site.of["saved"]:
        if saved["error"]:
            yield f"rosbags cannot read a window: {saved['error']}"
            return
        start_ns, end_ns = saved["start_ns"] + CLOCK_S * 1e9, saved["end_ns"] - _ARRIVAL_S * 1e9
        wrong = [
            sent["id"]
            for sent in _got(site)
            if start_ns < sent["wall_ns"] < end_ns
            and sent["id"] in site.logged
            and saved["messages"].get(sent["id"]) != checksums[sent["id"]]
        ]
        if wrong:
            yield f"{len(wrong)} messages are not in their file as received, such as {wrong[0]}"
    found = {crc for saved in site.of["saved"] for crc in saved["undefined"]}
    for alarm in site.of["undecodable"] if site.of["saved"] else ():
        if alarm["topic"] == WATCHDOG and alarm["crc"] not in found:
            yield "the alarm without a definition is in no file"


def window_latched(site: Site) -> Iterator[str]:
    """A window begins with what a late subscriber got."""
    windows = [each for each in site.of["saved"] if each["is_latched"] and not each["error"]]
    for saved, joined in zip(windows, site.of["joined"], strict=False):
        found = {key for key in saved["messages"] if key.split()[1] == CALIBRATION}
        expected = set(joined["ids"])
        if found - expected or (expected - found and not site.of["damage"]):
            yield f"a window has {sorted(found)}, but a late subscriber got {sorted(expected)}"


RULES: dict[str, Callable[[Site], Iterator[str]]] = {
    "address-loss": address_loss,
    "buffer-warning": buffer_warning,
    "window-file": window_file,
    "window-latched": window_latched,
}


def check(sites: Iterable[Site]) -> list[tuple[str, str]]:
    """Return each broken rule with its description."""
    return [each for site in sites for each in broken_rules(RULES, site, site)]
