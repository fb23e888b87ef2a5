"""The order queries on the chat's rows in the lake, and their section of the report."""

from typing import Any

import msgspec

from orderwire.audit.pages.html import Section, Table

SHOWN_MAX = 8
_TEXT_MAX = 80


class ChatOrder(msgspec.Struct, frozen=True):
    """What led to the message in the middle of the replay order."""

    position: int
    future: int
    past: int
    shown: list[tuple[int, str, str, str]]
    """Position, room, speaker and text of the end of its past, and of itself."""


def chat_order(chat: Any, messages: int) -> ChatOrder | None:
    """Run the queries on a DataFrame of `raw_messages`. Return None if it is empty."""
    from orderwire.pipeline import causal_future, causal_past, replay_order

    ordered = replay_order(chat).localCheckpoint()
    chosen = ordered.where(ordered["_position"] == messages // 2)
    past = causal_past(ordered, chosen)
    header = "string(headers[0].value)"
    rows = (
        past.unionByName(chosen)
        .orderBy("_position", ascending=False)
        .selectExpr(
            "_position", *(f"get_json_object({header}, '$[{at}]')" for at in (3, 5)), "value"
        )
        .head(SHOWN_MAX)
    )
    shown = [(*row[:3], row[3].decode(errors="replace").strip()[:_TEXT_MAX]) for row in rows[::-1]]
    future = causal_future(ordered, chosen)
    return ChatOrder(messages // 2, future.count(), past.count(), shown) if shown else None


def order_section(found: ChatOrder) -> Section:
    """Return the report's section."""
    return Section(
        title="What led to this message?",
        text=f"replay_order(chat) numbered the rows in the lake. For message {found.position:,},"
        f" causal_past(chat, message) found {found.past:,} messages that led to it, and"
        f" causal_future(chat, message) {found.future:,} that it may have affected. The table shows"
        " the end of its past, and then the message.",
        table=Table(["position", "room", "speaker", "text"], [list(row) for row in found.shown]),
    )
