"""Find under-replicated and offline partitions in the brokers' status reports."""

from typing import Any

_NAMES_SHOWN = 10


def unhealthy(reports: list[dict[str, Any]], topics: tuple[str, ...]) -> dict[str, list[str]]:
    """Return the names of the `under_replicated` and `offline` partitions of these topics.

    An ISR member counts only if the reporting broker is connected to it: an idle partition keeps
    a dead follower in its ISR.
    """
    by_broker = {report["broker"]: report for report in reports}
    replicas: dict[tuple[str, int], dict[int, dict[str, Any]]] = {}
    for broker, report in by_broker.items():
        for one in report["partitions"]:
            replicas.setdefault((one["topic"], one["partition"]), {})[broker] = one
    # Only brokers without a replica can report a partition whose replicas are all down.
    offline = {tuple(key) for report in reports for key in report.get("offline", ())}
    offline = {key for key in offline - replicas.keys() if not topics or key[0] in topics}
    short = set()
    for key, held in replicas.items():
        reporter = max(held, key=lambda id_: (held[id_]["epoch"], held[id_]["original"] == id_))
        state, report = held[reporter], by_broker[reporter]
        registered = {one["id"] for one in report["brokers"]}
        live = registered & {reporter, *report["connected"]}
        live -= {id_ for id_ in by_broker if id_ not in held}  # its replica is not open
        in_sync = {id_ for id_ in state["isr"] if _is_complete(held.get(id_, {}))} & live
        if state["original"] not in live:
            offline.add(key)
        elif len(in_sync) < len(state["replicas"]) - len(state.get("adding", ())):
            short.add(key)
    return {
        kind: [f"{topic}-{index}" for topic, index in sorted(keys)]
        for kind, keys in (("under_replicated", short), ("offline", offline))
    }


def _is_complete(replica: dict[str, Any]) -> bool:
    corrupt = any(hole["state"] != "skipped" for hole in replica.get("damaged", ()))
    return not (corrupt or replica.get("is_blank"))


def bad_disks(reports: list[dict[str, Any]]) -> dict[str, str]:
    """Return "full" or "hung" by broker id. A hung broker may be reported by the others only."""
    found = {key: state for one in reports for key, state in one.get("bad_disks", {}).items()}
    return dict(sorted(found.items(), key=lambda item: int(item[0])))


def summary(found: dict[str, list[str]]) -> str:
    """Describe the result of `unhealthy` in one line."""
    parts = []
    for kind, names in found.items():
        shown = names[:_NAMES_SHOWN] + ["…"] * (len(names) > _NAMES_SHOWN)
        listed = f" ({', '.join(shown)})" if names else ""
        parts.append(f"{len(names)} {kind.replace('_', '-')}{listed}")
    return f"partitions: {', '.join(parts)}"
