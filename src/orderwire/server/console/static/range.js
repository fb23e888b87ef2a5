// The form with the time range of the Tables page. A view has either a `range` or the times `from` and `to`, in UTC.
import { h, query } from "./elements.js";
import { refusal } from "./live.js";
import { local, zone } from "./localtime.js";
import { utc } from "./message.js";

const HOUR = 3_600_000;
export const RANGES = {
  "1h": ["Last hour", HOUR],
  "24h": ["Last 24 hours", 24 * HOUR],
  "7d": ["Last 7 days", 7 * 24 * HOUR],
  "30d": ["Last 30 days", 30 * 24 * HOUR],
  "365d": ["Last 365 days", 365 * 24 * HOUR],
  all: ["All rows"],
};

export const wholeSeconds = ({ start, end }) => ({ start: Math.floor(start / 1000) * 1000, end: Math.ceil(end / 1000) * 1000 });
const stamp = (ms) => utc(Math.max(0, ms)).replace(" ", "T").replace(".000", "");
const custom = ({ start, end }) => ({ range: null, from: stamp(start), to: stamp(end) });
/** Return the milliseconds of a date or a time without a zone, in UTC. */
const parseUtc = (text) => Date.parse(/[T ]\d\d:\d\d/.test(text) ? `${text.replace(" ", "T").replace(/Z$/, "")}Z` : text);

/** Return the start and the end of a view in milliseconds, or null for all rows. */
export function spanOf({ range, from, to }, nowMs) {
  const now = Math.ceil(nowMs / 1000) * 1000;
  if (range) return range === "all" ? null : { start: now - RANGES[range][1], end: now };
  const [start, end] = [from ? parseUtc(from) : 0, to ? parseUtc(to) : now];
  if (Number.isNaN(start + end)) throw refusal("A time in the URL is invalid; write it like 2026-01-31T09:30:00, in UTC.");
  return { start, end };
}

/** An input for a local time. Until it is edited, it keeps which of two repeated hours it shows. */
function timeInput(name, oninput) {
  const node = h("input", { name, type: "datetime-local", step: "any", required: true, min: "1969-12-31T00:00", max: "9999-12-31T23:59", oninput });
  let shown = {};
  function set(ms) {
    node.value = local(ms);
    shown = { ms, text: node.value };
  }
  return { node, set, ms: () => (node.value === shown.text ? shown.ms : Math.max(0, Date.parse(node.value))) };
}

/** Return the form. What the user has typed stays until it becomes the view's range, and a download always has it. */
export function rangeForm(view, tableChooser, change) {
  let isEdited = false;
  let selection = null;
  const [from, to] = ["from", "to"].map((name) => timeInput(name, edited));
  const shown = () => ({ start: from.ms(), end: to.ms() });

  function edited() {
    isEdited = true;
    range.value = "";
    follow();
  }
  /** Make the buttons follow the two times. */
  function follow() {
    to.node.setCustomValidity(from.ms() >= to.ms() ? "Choose an end after the start." : "");
    for (const button of zooms) button.disabled = !node.checkValidity();
    download.hidden = !selection;
    download.href = `api/tables/csv?${query({ ...selection, ...shown(), zone })}`;
  }
  function apply(values) {
    isEdited = false;
    change(values);
  }
  const choose = (name) => apply({ range: name, from: null, to: null });
  const zoom = (span) => apply(custom(span.end - span.start > 60_000 ? wholeSeconds(span) : span));
  function scale(factor) {
    const { start, end } = shown();
    const margin = Math.trunc(((end - start) * (factor - 1)) / 2);
    zoom({ start: start - margin, end: end + margin });
  }
  function submit(event) {
    event.preventDefault();
    if (range.value) choose(range.value);
    else apply(custom(shown()));
  }

  const label = (text, input) => h("label", {}, text, input);
  const range = h("select", { name: "range", onchange: () => (range.value ? choose(range.value) : edited()) },
    Object.entries(RANGES).map(([value, [text]]) => h("option", { value }, text)),
    h("option", { value: "" }, "Custom"),
  );
  range.value = view.range ?? "";
  const zooms = [["Zoom in", 0.5], ["Zoom out", 2]].map(([text, factor]) => h("button", { type: "button", disabled: true, onclick: () => scale(factor) }, text));
  const download = h("a", { class: "button", download: true, hidden: true, onclick: (event) => node.reportValidity() || event.preventDefault() }, "Download CSV");
  const node = h("form", { class: "card", onsubmit: submit },
    tableChooser, label("Range", range), label(`From (${zone})`, from.node), label("To", to.node),
    h("button", { class: "primary" }, "Show"), zooms, download,
  );
  return {
    node,
    choose,
    zoom,
    /** Return the range that the user has typed but not yet applied, if it is valid. */
    takeTyped() {
      if (!isEdited || !node.checkValidity()) return {};
      isEdited = false;
      return custom(shown());
    },
    /** Show the view's span, and offer a selection for download. Either can be null. */
    show(span, offered) {
      selection = offered;
      const isAboutToEdit = !view.to && [from.node, to.node].includes(document.activeElement);
      if (!isEdited) range.value = view.range ?? "";
      if (span && !isEdited && !isAboutToEdit) {
        from.set(span.start);
        to.set(span.end);
      }
      follow();
    },
  };
}
