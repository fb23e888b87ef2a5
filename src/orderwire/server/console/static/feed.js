// Follows a topic or pattern. Stored messages come from the log, and volatile ones from their writers.
import { card, count, h, list, note, plain } from "./elements.js";
import { live, pause } from "./live.js";
import { message, messageKey, titles } from "./message.js";
import { kept, patch } from "./patch.js";
import { haveSamePartitions } from "./search.js";

const FOLLOW_MS = 500;
const SHOWN_MAX = 200;

const status = (text, button, isPaused) => h("div", { class: "pager feed", role: "status" },
  h("span", {}, text), h("button", { onclick: () => pause(isPaused) }, button));

/** Return a card. `received` gets each response from the log. */
export function feed(where, received) {
  const rows = h("div", { onclick: ({ target }) => target.closest("summary") && pause(true) });
  let shown = new Map();
  let last = null;
  let skipped = 0;

  function add(found) {
    for (const row of found) shown.set(messageKey(row), kept(shown.get(messageKey(row)) ?? message(row, where.isolation, true)));
    shown = new Map([...shown].slice(-SHOWN_MAX));
    patch(rows, [...shown.values()].reverse());
  }
  async function readLog(get) {
    const selection = { ...where, partition: where.partition ?? "all" };
    const found = last && (await get("messages", { ...selection, start: "follow", cursor: last.newer }));
    if (!found || !haveSamePartitions(found, last) || found.end < last.after) return get("messages", selection);
    skipped += found.before - found.at;
    return found;
  }
  async function followLog({ get }) {
    try {
      last = await readLog(get);
    } catch (error) {
      if (!error.unknown_topic && error.status !== 400) throw error;
      last = null;
      const isAbsent = error.unknown_topic && error.status === 400;
      return status(isAbsent ? "The brokers store no topic of this name." : `Not following the log: ${error.message}`, "Pause", true);
    }
    add(last.rows);
    received(last);
    return status([
      "Following the log, newest first.",
      skipped > 0 && ` ${count(skipped)} offsets were skipped to keep up.`,
      last.denied.length > 0 && ` You may not read ${list(last.denied)}.`,
    ], "Pause", true);
  }

  let cursor;
  let copied = 0;
  async function followWriters({ get }) {
    let found;
    try {
      found = await get("messages/live", { topic: where.topic, key: where.key, q: where.q, cursor });
    } catch (error) {
      if (error.status !== 400) throw error;
      return note(`Not following the writers: ${error.message}`);
    }
    const isSameFeed = cursor?.split(".")[0] === found.cursor.split(".")[0];
    copied = (isSameFeed ? copied : 0) + found.rows.length;
    cursor = found.cursor;
    add(found.rows);
    const written = Math.max(copied, found.written);
    return [
      (written > 0 || !last) && note(`Following the writers of volatile topics: ${count(copied)} shown of ${count(written)} written.`),
      !last && found.persistent.length > 0 && note(`Only the brokers have the messages of ${list(found.persistent.map(plain))}.`),
      found.failures.length > 0 && note(`No samples from ${list(found.failures)}`),
    ];
  }

  const paused = () => status("Paused. Volatile messages of a long pause are not kept.", "Resume", false);
  const log = live(followLog, { every: FOLLOW_MS, whilePaused: paused, whileStale: () => note("The log cannot be followed now.") });
  const writers = live(followWriters, { every: FOLLOW_MS, whilePaused: () => null, whileStale: () => note("The writers cannot be followed now.") });
  return card(plain(where.topic), null, log.node, writers.node, h("div", { class: "by-topic" }, titles(true), rows));
}
