"""Space–time diagrams of violations: the sends, their causal chain, and the faulty delivery."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from matplotlib.figure import Figure

from orderwire.audit.pages.style import ALARM, GREY, INK, ORDERED, styled
from orderwire.base import NS_PER_MS
from orderwire.trace.events import Event, EventKind

MESSAGES_MAX = 12
"""Most messages in a diagram, for legibility. The middle of a longer chain is omitted."""
PROCESSES_MAX = 8
"""Timelines in the diagram of one message."""


class MessageKey(NamedTuple):
    """A message's identity: its sender and the sender's sequence number."""

    source: int
    number: int

    def __str__(self) -> str:
        return f"m{self.source}.{self.number}"


class Inversion(NamedTuple):
    """`process` delivered `second` before `first`, although `first` is in its causal past."""

    process: int
    first: MessageKey
    second: MessageKey


def _key(event: Event) -> MessageKey:
    return MessageKey(event.source, event.number)


def causal_chain(
    events: Sequence[Event], first: MessageKey, second: MessageKey
) -> list[MessageKey]:
    """Return the causal chain of messages from `first` to `second`, including both.

    `events` are send and deliver events in time order. The chain is empty if they do not show that
    `first` happened before `second`.
    """
    known: dict[int, list[MessageKey]] = {}
    carried: dict[MessageKey, list[MessageKey]] = {}
    for event in events:
        if event.kind is EventKind.SEND:
            key = _key(event)
            if key == first:
                known.setdefault(event.process, [])
                carried[key] = [first]
            elif event.process in known:
                chain = known[event.process]
                path = [*chain, key] if chain else [first, key]
                if key == second:
                    return path
                carried[key] = path
        elif event.kind is EventKind.DELIVER and event.process not in known:
            arrived = carried.get(_key(event))
            if arrived is not None:
                known[event.process] = arrived
    return []


def clearest_inversion(
    events: Sequence[Event], candidates: Iterable[Inversion]
) -> Inversion | None:
    """Choose the violation that best shows an answer arriving before its question.

    Prefers three distinct members (FIFO order alone would prevent a swap of one sender's messages),
    then a short causal chain, then evenly spaced events. `events` are ascending in time; candidates
    that they do not cover are skipped.
    """
    sent = {_key(e): e.time_ns for e in events if e.kind is EventKind.SEND}
    read = {(_key(e), e.process): e.time_ns for e in events if e.kind is EventKind.DELIVER}
    ranked = []
    for candidate in candidates:
        process, first, second = candidate
        chain = causal_chain(events, first, second)
        if chain and (first, process) in read and (second, process) in read:
            times = (sent[first], sent[second], read[second, process], read[first, process])
            spacing = min(b - a for a, b in pairwise(times)) / max(1, times[-1] - times[0])
            members = len({process, first.source, second.source})
            ranked.append((-members, len(chain), -spacing, candidate))
    return min(ranked)[-1] if ranked else None


def space_time_figure(
    events: Iterable[Event],
    inversion: Inversion,
    names: Sequence[str],
    message_ids: Mapping[MessageKey, str] | None = None,
) -> Figure:
    """Draw the two messages of an inversion and the chain between them.

    `events` must hold their sends and deliveries.  `names`: one per process id.
    `message_ids` replace the default labels.
    """
    ordered = sorted(
        (e for e in events if e.kind in (EventKind.SEND, EventKind.DELIVER)),
        key=lambda e: (e.time_ns, e.kind is EventKind.DELIVER, e.process, e.position),
    )
    chain = causal_chain(ordered, inversion.first, inversion.second)
    if len(chain) > MESSAGES_MAX:
        chain = [*chain[: MESSAGES_MAX // 2], *chain[-MESSAGES_MAX // 2 :]]
    shown = set(chain) | {inversion.first, inversion.second}
    sends = {_key(e): e for e in ordered if e.kind is EventKind.SEND and _key(e) in shown}
    if inversion.first not in sends or inversion.second not in sends:
        raise ValueError(f"no send of {inversion.first} or {inversion.second} among the events")
    deliveries = [e for e in ordered if e.kind is EventKind.DELIVER and _key(e) in shown]
    links = {
        (chain[i], sends[chain[i + 1]].process)
        for i in range(len(chain) - 1)
        if chain[i + 1] in sends
    }
    drawn = [
        e for e in deliveries if e.process == inversion.process or (_key(e), e.process) in links
    ]
    processes = sorted(
        {e.process for e in drawn} | {e.process for e in sends.values()} | {inversion.process},
        key=lambda p: (p != inversion.first.source, p == inversion.process, p),
    )
    row = {process: len(processes) - 1 - at for at, process in enumerate(processes)}
    origin = min(e.time_ns for e in sends.values())

    labels = {key: str(key) for key in sends}
    if message_ids is not None:
        labels |= message_ids
    elif inversion.first.source != inversion.second.source:
        for key, role in ((inversion.first, "question"), (inversion.second, "answer")):
            labels[key] = f"{names[key.source]}'s {role} {key}"

    def x(time_ns: int) -> float:
        return (time_ns - origin) / NS_PER_MS

    with styled():
        figure = Figure(figsize=(9.5, 1.1 + 0.62 * len(processes)))
        axes = figure.add_subplot()
        end = max(x(e.time_ns) for e in drawn) if drawn else 1.0
        for process in processes:
            axes.plot([-0.04 * end, end * 1.08], [row[process]] * 2, color=GREY, lw=1, zorder=1)
        for event in drawn:
            key = _key(event)
            sent = sends[key]
            to_itself = sent.process == event.process
            if to_itself and event.process != inversion.process:
                continue
            colour = {inversion.first: ALARM, inversion.second: ORDERED}.get(key, INK)
            axes.annotate(
                "",
                xy=(x(event.time_ns), row[event.process]),
                xytext=(x(sent.time_ns), row[sent.process]),
                arrowprops={
                    "arrowstyle": "-|>",
                    "color": colour,
                    "lw": 1.6,
                    "shrinkA": 0,
                    "connectionstyle": "arc3,rad=-0.06" if to_itself else "arc3",
                },
                zorder=3,
            )
        for key, sent in sends.items():
            colour = {inversion.first: ALARM, inversion.second: ORDERED}.get(key, INK)
            axes.plot(x(sent.time_ns), row[sent.process], "o", color=colour, ms=5, zorder=4)
            axes.annotate(
                labels[key],
                (x(sent.time_ns), row[sent.process]),
                xytext=(0, -14 if key == inversion.second else 7),
                textcoords="offset points",
                ha="right" if key == inversion.second else "left",
                color=colour,
                fontsize=8.5,
            )
        wrong = [e for e in drawn if e.process == inversion.process and _key(e) == inversion.first]
        for event in wrong:
            axes.plot(
                x(event.time_ns), row[event.process], "x", color=ALARM, ms=10, mew=2.4, zorder=5
            )
        axes.set_yticks([row[p] for p in processes], [names[p] for p in processes])
        axes.set_ylim(-0.6, len(processes) - 0.3)
        axes.grid(visible=False)
        axes.spines["left"].set_visible(False)
        axes.tick_params(axis="y", length=0)
        axes.set_xlabel("milliseconds since the first send")
        axes.set_title(
            f"{names[inversion.process]} read {labels[inversion.second]}"
            f" before {labels[inversion.first]}"
        )
    return figure


def message_figure(events: Sequence[Event], process: int, violation: str) -> Figure:
    """Draw the send, deliveries and discards of one message, and mark a violation at `process`."""
    key = _key(events[0])
    others = sorted({e.process for e in events} - {key.source, process})[: PROCESSES_MAX - 2]
    processes = list(dict.fromkeys([key.source, *others, process]))
    row = {each: -at for at, each in enumerate(processes)}
    send = next((e for e in events if e.kind is EventKind.SEND), None)
    origin = min(e.time_ns for e in events) if send is None else send.time_ns
    ends = [
        ((e.time_ns - origin) / NS_PER_MS, e)
        for e in events
        if e.kind is not EventKind.SEND and e.process in row
    ]
    with styled():
        figure = Figure(figsize=(9.5, 1.1 + 0.5 * len(processes)))
        axes = figure.add_subplot()
        first, last = min([0, *(x for x, _ in ends)]), max([0, *(x for x, _ in ends)])
        margin = 0.12 * (last - first or 1)
        axes.hlines(list(row.values()), first - margin / 3, last + 2 * margin, color=GREY, lw=1)

        def mark(x: float, at: int, marker: str, text: str, colour: str) -> None:
            axes.plot(x, row[at], marker, color=colour, ms=6, mew=2)
            axes.annotate(text, (x, row[at]), (5, 6), textcoords="offset points", color=colour)

        delivered: set[int] = set()
        for x, event in ends:
            colour = ALARM if event.process == process else INK
            if event.kind is EventKind.DELIVER:
                mark(
                    x, event.process, "o", "delivered again" * (event.process in delivered), colour
                )
                delivered.add(event.process)
            else:
                mark(x, event.process, "x", "discarded", colour)
            if send is not None and event.process != key.source:
                arrow = {"arrowstyle": "-|>", "color": colour, "lw": 1.4}
                axes.annotate("", (x, row[event.process]), (0, 0), arrowprops=arrow)
        if send is not None:
            mark(0, key.source, "o", f"{key} sent", ORDERED)
        if all(event.process != process for _, event in ends):
            mark(last + margin / 2, process, "x", "not delivered", ALARM)
        axes.set_yticks(list(row.values()), [f"process {each}" for each in processes])
        axes.set_ylim(0.4 - len(processes), 0.7)
        axes.grid(visible=False)
        axes.spines["left"].set_visible(False)
        axes.tick_params(axis="y", length=0)
        axes.set_xlabel(f"milliseconds since the {'first event' if send is None else 'send'}")
        axes.set_title(f"{key} at process {process}: {violation}")
    return figure


def timeline_figure(
    timelines: Mapping[int, Sequence[Mapping[str, Any]]], violation: Mapping[str, Any]
) -> Figure:
    """Draw some trace rows of each process in the order of their times, and mark a violation."""
    process, when = violation["process"], (violation.get("position"), violation.get("time_ns"))
    marks = []
    for each, events in timelines.items():
        for event in events:
            text = f"{event['kind']}\n#{event['position']}"
            wrong = (each, event["position"], event["time_ns"]) == (process, *when)
            marks.append((event["time_ns"], event["position"], each, text, wrong))
    if not any(wrong for *_, wrong in marks):  # the violation is an event that did not happen
        last = max(marks)[:2]
        marks.append((violation.get("time_ns", last[0]), last[1], process, violation["kind"], True))
    row = {each: -at for at, each in enumerate(timelines)}
    with styled():
        figure = Figure(figsize=(9.5, 1.1 + 0.7 * len(row)))
        axes = figure.add_subplot()
        axes.hlines(list(row.values()), -0.5, len(marks) - 0.5, color=GREY, lw=1)
        for x, (_, _, each, text, wrong) in enumerate(sorted(marks)):
            colour = ALARM if wrong else INK
            axes.plot(x, row[each], "x" if wrong else "o", color=colour, ms=6, mew=2)
            axes.text(x, row[each] + 0.15, text, color=colour, ha="center", fontsize=8.5)
        axes.set_yticks(list(row.values()), [f"process {each}" for each in row])
        axes.set(xticks=[], ylim=(0.6 - len(row), 0.8), xlabel="order of events →")
        axes.grid(visible=False)
        axes.spines["left"].set_visible(False)
        axes.set_title(f"process {process}: {violation['kind']}")
    return figure
