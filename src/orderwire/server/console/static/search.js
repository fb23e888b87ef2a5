// A search of the log. The server reads for a few seconds at most, so a search takes several requests.

/** Whether two results come from the same partitions, so that their cursors correspond. */
export const haveSamePartitions = (one, other) => `${one.kafka_topics} ${one.partitions}` === `${other.kafka_topics} ${other.partitions}`;

/**
 * Return a function for a live part, which advances the search by one request and returns all that it has found.
 *
 * The result is unfinished while it has `timed_out`. A finished search for the latest messages adds new ones, and
 * starts again at twice its size. `sizeOf(result)` counts the messages, and `join(older, newer)` combines them.
 */
export function search(path, selection, { size, sizeOf, join }) {
  const isLatest = (selection.start ?? "latest") === "latest";
  const isBackward = isLatest || selection.start === "before";
  let found = null;

  function joined(older, newer, latest) {
    return { ...latest, ...join(older, newer), older: older.older, before: older.before, newer: newer.newer, after: newer.after };
  }
  function continuation() {
    if (isLatest && !found.timed_out) return { start: "follow", cursor: found.newer };
    const rest = { size: Math.max(0, size - sizeOf(found)) };
    return isBackward ? { start: "before", cursor: found.older, ...rest } : { start: "offset", cursor: found.newer, ...rest };
  }
  async function advance(get) {
    if (!found) return get(path, selection);
    const wanted = continuation();
    const next = await get(path, { ...selection, ...wanted });
    if (!haveSamePartitions(found, next) || next.end < found.after) return get(path, selection);
    if (wanted.start === "before") return joined(next, found, next);
    if (wanted.start === "follow" && next.before > next.at) return next; // it does not reach back to the last result
    const all = joined(found, next, next);
    return sizeOf(all) >= 2 * size ? get(path, selection) : all;
  }
  return async ({ get, again }) => {
    found = await advance(get);
    if (found.timed_out) again();
    return found;
  };
}

/** Return the share of the log that an unfinished search has read, as a sentence. */
export function progress({ start, end, before, after }) {
  return `Searching: ${(after - before).toLocaleString("en")} of ${(end - start).toLocaleString("en")} offsets read so far…`;
}
