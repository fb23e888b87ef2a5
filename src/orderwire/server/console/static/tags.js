// The tags of a tag table, with their last values.
import { badge, bytes, count, duration, empty, grid, h, paged } from "./elements.js";
import { unambiguous } from "./localtime.js";

const TAGS_MAX = 8;
const REFRESH_MS = 10_000;
const CONTINUE_MS = 1000;

function value(_, { number, text, size_bytes, quality }) {
  const shown = size_bytes != null ? badge(bytes(size_bytes)) : text ?? number ?? "–";
  return [shown === "" ? h("span", { class: "muted" }, "empty") : shown, quality != null && [" ", badge(quality, quality === "replayed" ? "" : "bad")]];
}

function age(seconds, { time_ms }) {
  if (seconds == null) return h("span", { class: "muted" }, "unknown");
  return h("span", { title: unambiguous(time_ms) }, seconds < -1 ? `in ${duration(-seconds)}` : duration(Math.max(1, Math.round(seconds))));
}

/** Return the view's topics and tags without one pair. */
export const withoutTag = ({ topic, tag }, at) => ({ topic: topic.toSpliced(at, 1), tag: tag.toSpliced(at, 1) });

/** A card that keeps itself up to date. Call its `mark()` when the view's tags have changed. */
export function tagList(view, q, change) {
  const position = (row) => view.tag.findIndex((tag, at) => tag === row.tag && view.topic[at] === row.topic);
  const toggled = (row) => (position(row) < 0 ? { topic: [...view.topic, row.topic], tag: [...view.tag, row.tag] } : withoutTag(view, position(row)));
  let boxes = new Map();
  let timer = 0;

  function mark() {
    for (const [row, box] of boxes) {
      box.checked = position(row) >= 0;
      box.disabled = !box.checked && view.tag.length >= TAGS_MAX;
    }
  }
  function render(rows, ...paging) {
    boxes = new Map(rows.map((row) => [row, h("input", { type: "checkbox", onchange: () => change(toggled(row)) })]));
    mark();
    const name = (tag, row) => h("label", {}, boxes.get(row), h("span", {}, h("small", { class: "line" }, row.topic), tag));
    return grid([["Topic and tag", "tag", name, "name"], ["Last value", null, value, "name"], ["Age", "age_s", age, "number"]], rows, ...paging);
  }
  function refreshAfter(delay) {
    clearTimeout(timer);
    timer = setTimeout(async () => {
      if (!list.node.isConnected) return;
      const own = timer;
      if (!document.hidden) await list.reload();
      if (timer === own) refreshAfter(REFRESH_MS); // no response has set it
    }, delay);
  }
  const status = h("p", { class: "note", role: "status" }, "Reading…");
  function received({ files, unread_files, more }) {
    status.hidden = !unread_files && !more;
    status.textContent = unread_files
      ? `Read the newest ${count(files - unread_files)} of ${count(files)} files so far. The list may still change.`
      : "There are too many tags to list. Use the filter to find the older ones.";
    refreshAfter(unread_files ? CONTINUE_MS : REFRESH_MS);
  }
  const list = paged({
    heading: "Tags",
    path: "tables/tags",
    where: { lake: view.lake, table: view.table, q },
    sort: "tag",
    controls: h("small", {}, `choose up to ${TAGS_MAX}`),
    nothing: () => empty("No tags", "This table is empty."),
    render,
    received,
  });
  list.node.classList.add("tags");
  list.node.append(status);
  refreshAfter(REFRESH_MS);
  list.reload();
  return { node: list.node, mark };
}
