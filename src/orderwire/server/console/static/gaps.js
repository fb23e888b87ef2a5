// The Gaps card of the Tables page: what is missing, and for which times the lake cannot tell.
import { badge, card, code, count, duration, failure, grid, h, note } from "./elements.js";
import { toSecond } from "./localtime.js";

/** The reasons of docs/reference/gaps.md. Others, such as a decoder's message, are shown as they are. */
const CAUSES = new Map([
  ["disconnected", "The bridge lost its connection to the MQTT server."],
  ["stalled", "The bridge could not store messages in time."],
  ["server_queue", "The MQTT server's queue overflowed."],
  ["session_lost", "The MQTT server lost the bridge's session."],
  ["queued", "Messages waited in the MQTT server's queue."],
  ["maybe_repeated", "The MQTT server sent messages again, and the bridge cannot tell whether it had them."],
  ["node_death", "A Sparkplug node died."],
  ["lost", "The publisher's sequence numbers show a loss."],
  ["earlier", "The publisher began before the bridge had found it."],
  ["startup", "A starting node had not yet discovered the bridge."],
  ["overflow", "The bridge's queue overflowed."],
  ["restart", "The bridge was restarted."],
  ["too_large", "Messages were too large."],
  ["invalid", "Messages were malformed."],
  ["denied", "The bridge's certificate does not permit the topic."],
  ["not_logged", "The log refused messages."],
  ["append_failed", "The log refused messages."],
  ["short_lived_writer", "A writer left before its messages arrived."],
  ["too_many_topics", "More topics matched than a bridge reads."],
  ["vanished", "A participant was out of reach."],
  ["no_participants", "The bridge found no participants."],
  ["rejoin", "The bridge could not rejoin the network."],
  ["paused", "The source's process was suspended."],
  ["spool_full", "The source's spool was full."],
  ["spool_corrupt", "The source's spool was damaged."],
  ["spool_unreadable", "The source's spool was unreadable."],
  ["at_source", "The source has a backlog to upload."],
  ["not_uploaded", "The source discarded its backlog."],
  ["not_requested", "No upload was requested."],
  ["killed", "The source was killed."],
  ["stopped", "The source was stopped."],
  ["after_account", "The source was stopped, and has not reported since."],
  ["shutdown", "The source's machine was shut down."],
  ["long_shutdown", "The source's machine was shut down for over four days."],
  ["retired", "The source was retired."],
  ["offline", "The source has stopped reporting."],
  ["status_missing", "The source's status records are missing."],
  ["not_ingested", "The ingest is behind the log."],
  ["expired", "Retention deleted messages before they were stored here."],
  ["topic_deleted", "The Kafka topic was deleted."],
  ["corrupt", "Records in the log were corrupt."],
  ["deleted", "Another program removed rows."],
  ["not_selected", "Earlier ingests left this topic out."],
]);
/** Each state's tone, and its effect on a number of messages or, if they were not counted, on some. */
const STATES = {
  lost: ["bad", "lost"],
  unknown: ["bad", "missing", "Messages may be missing."],
  duplicate: ["warn", "stored more than once", "Messages may have been stored more than once."],
  late: ["warn", "stored with a late time", "Readings without a time of their own have that of their late arrival."],
  dead_letter: ["bad", "not decodable"],
  pending: ["", "still to arrive"],
  startup: ["", "missed", "Its first messages may be missing."],
  stopped: ["", "not recorded", "Nothing was recorded."],
  kept: ["", "kept at the source"],
  overwritten: ["", "overwritten at the source"],
};

const line = (text) => h("small", { class: "line" }, text);

function effect({ state, count: messages, is_lower_bound }) {
  const [, outcome, uncounted = `Messages are ${outcome}.`] = STATES[state];
  if (messages == null) return uncounted;
  return `${is_lower_bound ? "At least " : ""}${count(messages)} ${messages === 1 ? "message is" : "messages are"} ${outcome}.`;
}

function description(reason, gap) {
  const cause = reason && (CAUSES.get(reason) ?? `Reason: ${reason.replace(/\.$/, "")}.`);
  return [
    [cause, effect(gap)].filter(Boolean).join(" "),
    line([gap.topic === "**" ? "All topics" : `Topic ${gap.topic}`, gap.source && ` of the source ${gap.source}`]),
    gap.explanation && line(`Explained: ${gap.explanation}`),
  ];
}

function period(start, { end_ms: end }) {
  if (end == null) return [start != null && `Since ${toSecond(start)}`, line("in progress")];
  if (start == null) return `Until ${toSecond(end)}`;
  return [toSecond(start), toSecond(end) !== toSecond(start) && line(`to ${toSecond(end)}`), end > start && line(duration((end - start) / 1000))];
}

function listing({ has_account, known_from_ms: from, known_until_ms: until, warnings, assumptions, gaps, total }, { start, end }) {
  const columns = [["When", "start_ms", period], ["State", "state", (state) => badge(state.replace("_", " "), STATES[state][0])], ["What happened", "reason", description, "name"]];
  const checked = from > start || until < end ? `from ${toSecond(from)} to ${toSecond(until)}` : "in this range";
  const remark = (state, tone, text) => note(badge(state, tone), " ", text);
  return [
    !has_account && remark("unknown", "warn", "The lake has no account of these readings, so their gaps are unknown."),
    until < end && remark("not yet known", "warn", `So far, the lake's account ends ${until > start ? `at ${toSecond(until)}` : "before this range"}. Later readings and gaps may still appear.`),
    total > 0 ? grid(columns, gaps) : has_account && from < until && note(`No gaps are known ${checked}.`),
    total > gaps.length && note(`The newest ${count(gaps.length)} of ${count(total)} gaps. `, code("orderwire lake gaps"), " lists all."),
    from > start && remark("unknown", "", `The lake's account begins ${from < end ? `at ${toSecond(from)}` : "after this range"}, and says nothing about earlier times.`),
    assumptions.map((text) => note(`Assumed: ${text}`)),
    warnings.map((text) => note(text)),
  ];
}

/** Return the card for a report of this span, or for the `error` that the server has given instead. */
export const gapCard = (report, span) => card("Gaps", null, h("div", { class: "gaps" }, report.error ? failure(report.error) : listing(report, span)));
