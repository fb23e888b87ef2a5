// The tags of a tag table, with their last values.
import { badge, bytes, count, duration, empty, grid, h, note, number } from "./elements.js";
import { SLOW_MS } from "./live.js";
import { unambiguous } from "./localtime.js";
import { paged } from "./paged.js";

const TAGS_MAX = 8;
const REFRESH_MS = 5000;
/** Orderwire's own qualities, each with its tone and meaning. Any other is the source's word for a failed reading. */
const QUALITIES = new Map([
  ["replayed", ["", "The MQTT server had retained this value, or the device had stored it."]],
  ["queued", ["warn", "This reading waited in the MQTT server's queue, so it is older than its time."]],
  ["ambiguous_time", ["warn", "The local time that the device stated is in doubt."]],
  ["maybe_repeated", ["warn", "Its message may repeat an earlier one."]],
]);

function qualityBadge(quality) {
  const [tone, title] = QUALITIES.get(quality) ?? ["bad", "The source has marked this reading as not good."];
  return h("span", { title }, badge(QUALITIES.has(quality) ? quality.replace("_", " ") : quality, tone));
}

function value(_, row) {
  const shown = row.size_bytes != null ? badge(bytes(row.size_bytes)) : row.text ?? h("span", { class: "figure" }, number(row.number));
  return [shown === "" ? h("span", { class: "muted" }, "empty") : shown, row.quality != null && [" ", qualityBadge(row.quality)]];
}

function age(seconds, { time_ms, is_arrival }) {
  if (seconds == null) return h("span", { class: "muted" }, "unknown");
  const text = seconds < -1 ? `in ${duration(-seconds)}` : duration(Math.max(1, Math.round(seconds)));
  return h("span", { title: `${is_arrival ? "Arrived at " : ""}${unambiguous(time_ms)}` }, is_arrival && "≥ ", text);
}

function footer({ files, unread_files, more }, again) {
  if (!unread_files) return more && note("There are too many tags to list. Use the filter to find the older ones.");
  again();
  return note(`Read the newest ${count(files - unread_files)} of ${count(files)} files so far. The list may still change.`);
}

/** Return the view's topics and tags without one pair. */
export const withoutTag = ({ topic, tag }, at) => ({ topic: topic.toSpliced(at, 1), tag: tag.toSpliced(at, 1) });

/** Return a card. Call its `show()` when the view's tags have changed. */
export function tagList(view, q, change) {
  const position = ({ topic, tag }) => view.tag.findIndex((each, at) => each === tag && view.topic[at] === topic);
  const toggled = (row) => (position(row) < 0 ? { topic: [...view.topic, row.topic], tag: [...view.tag, row.tag] } : withoutTag(view, position(row)));
  function marked(box) {
    box.checked = box.defaultChecked = position(box.dataset) >= 0;
    box.disabled = !box.checked && view.tag.length >= TAGS_MAX;
    return box;
  }
  function name(tag, row) {
    const box = h("input", { type: "checkbox", "data-topic": row.topic, "data-tag": tag, onchange: () => change(toggled(row)) });
    return h("label", {}, marked(box), h("span", {}, h("small", { class: "line" }, row.topic), tag));
  }
  const columns = [["Topic and tag", "tag", name, "name"], ["Last value", null, value, "name"], ["Age", "age_s", age, "number"]];
  const { node } = paged({
    heading: "Tags",
    path: "tables/tags",
    where: { lake: view.lake, table: view.table, q },
    sort: "tag",
    controls: h("small", {}, `choose up to ${TAGS_MAX}`),
    nothing: () => empty("No tags", "This table is empty."),
    render: (rows, ...paging) => grid(columns, rows, ...paging, ({ topic, tag }) => JSON.stringify([topic, tag])),
    footer,
    every: REFRESH_MS,
    timeout: SLOW_MS,
  });
  node.classList.add("tags");
  return { node, show: () => node.querySelectorAll("[data-tag]").forEach(marked) };
}
