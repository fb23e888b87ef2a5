// Building blocks. Strings only ever become text nodes or attribute values, never markup.

/** Each element's handlers by event type. They are looked up at each event, so that `patch` can exchange them. */
export const listeners = new WeakMap();
const dispatch = (event) => listeners.get(event.currentTarget)[event.type]?.(event);

export function listen(element, handlers = {}) {
  listeners.set(element, handlers);
  for (const type of Object.keys(handlers)) element.addEventListener(type, dispatch);
}

export const flatten = (children) => children.flat(Infinity).filter((child) => child !== false && child != null && child !== "");

function fill(element, attributes, children) {
  const handlers = {};
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) handlers[name.slice(2)] = value;
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : value);
  }
  listen(element, handlers);
  element.append(...flatten(children));
  return element;
}

export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** An array becomes a repeated parameter. */
export const query = (values) =>
  new URLSearchParams(Object.entries(values).flatMap(([name, value]) => [value ?? []].flat().map((each) => [name, each]))).toString();
export const link = (view, values, ...text) => h("a", { href: `#${view}?${query(values)}` }, text);
/** Open a view. If it is open already, start it again. */
export function go(view, values) {
  const before = location.hash;
  location.hash = `${view}?${query(values)}`;
  if (location.hash === before) dispatchEvent(new HashChangeEvent("hashchange"));
}
/** Return a topic as it is written in MQTT, whose spaces, asterisks and empty levels a bridge has escaped. */
export const plain = (topic) => topic.split("/").map((level) => (level === "%" ? "" : level.replace(/%(20|2A|25)/g, decodeURIComponent))).join("/");
/** A Kafka topic, with the persistent topics that it stores if their names differ. */
export const bothNames = (kafkaTopic, names) => [kafkaTopic, names?.length > 0 && h("small", { class: "line" }, list(names.map(plain)))];
export const badge = (text, tone = "") => h("span", { class: `badge ${tone}` }, text);
export const code = (text) => h("code", {}, text);
export const note = (...text) => h("p", { class: "note" }, text);
export const banner = (...text) => h("p", { class: "banner", role: "status" }, text);
export const empty = (heading, ...text) => h("div", { class: "empty" }, h("h3", {}, heading), h("p", {}, text));
export const failure = (error) => h("div", { class: "empty error", role: "alert" }, h("p", { class: "cause" }, error.message));

const formatter = (format) => (value) => (value == null ? "–" : format(value));
const digits = (value) => value.toLocaleString("en", Math.abs(value) < 100 ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: 0 });
export const count = formatter((value) => value.toLocaleString("en"));

const DIGITS_MIN = 6;
const DIGITS_MAX = 15;
const ROUNDING_ERROR = 1e-12;

/**
 * Format a reading. Alone, it keeps all its digits. Among `others`, such as a mean between its minimum and
 * maximum, it is rounded to three digits of their smallest difference: 12345.80512 beside 12345.62 is 12,345.805.
 */
export function number(value, others = []) {
  if (!Number.isFinite(value)) return String(value ?? "–");
  const size = Math.abs(value);
  if (size <= Number.MAX_SAFE_INTEGER && Number.isInteger(value)) return count(value);
  const sorted = [value, ...others].filter(Number.isFinite).sort((a, b) => a - b);
  const step = Math.min(...sorted.slice(1).map((each, at) => each - sorted[at]).filter((each) => each > size * ROUNDING_ERROR));
  const isPlain = size >= 1e-6 && size <= Number.MAX_SAFE_INTEGER;
  const place = (each) => Math.floor(Math.log10(each));
  const needed = step === Infinity ? DIGITS_MAX : Math.max(DIGITS_MIN, place(size) - place(step) + 3, isPlain ? place(size) + 1 : 0);
  const maximumSignificantDigits = Math.min(DIGITS_MAX, needed);
  return value.toLocaleString("en", { maximumSignificantDigits, notation: isPlain ? "standard" : "scientific" }).replace("E", "e");
}

export const rate = formatter(digits);
export const millis = formatter((value) => `${digits(value || 0)} ms`);
const TIME_UNITS = [["days", 86400], ["h", 3600], ["min", 60]];
export const duration = formatter((seconds) => {
  const [unit, size] = TIME_UNITS.find(([, size]) => seconds >= 2 * size) ?? (seconds < 1 ? ["ms", 0.001] : ["s", 1]);
  return `${digits(seconds / size)} ${unit}`;
});
export const ago = formatter((seconds) => (seconds < 1 ? "just now" : `${duration(Math.round(seconds))} ago`));
export const moment = formatter((ms) => new Date(ms).toLocaleString("sv", { dateStyle: "short", timeStyle: "long" }));
export const bytes = formatter((value) => {
  const power = Math.min(3, Math.floor(Math.log2(value || 1) / 10));
  return `${digits(value / 1024 ** Math.max(0, power))} ${["B", "KiB", "MiB", "GiB"][Math.max(0, power)]}`;
});
export const list = (items, most = 3) =>
  items.slice(0, most).join(", ") + (items.length > most ? ` and ${items.length - most} more` : "");

export const card = (heading, controls, ...body) =>
  h("section", { class: "card" }, h("div", { class: "head" }, h("h2", {}, heading), controls), body);

/** Show headline figures. Each is [label, value, remark, tone]. */
export const tiles = (figures) =>
  h("div", { class: "tiles" }, figures.map(([label, value, remark, tone]) =>
    h("div", { class: `card tile ${tone || ""}` }, h("span", {}, label), h("strong", {}, value), h("small", {}, remark || "\u00a0")),
  ));

export function pager({ page, total }, size, turn) {
  if (total <= size) return "";
  const last = Math.min(total, (page + 1) * size);
  return h("div", { class: "pager" },
    h("span", {}, `${count(page * size + 1)}–${count(last)} of ${count(total)}`),
    h("button", { disabled: page === 0, onclick: () => turn(page - 1) }, "Previous"),
    h("button", { disabled: last === total, onclick: () => turn(page + 1) }, "Next"),
  );
}

/** Columns are [heading, key, render, class]. Without `change` the table cannot be sorted. `keyOf(row)` lets rows keep their nodes when they move. */
export function grid(columns, rows, state = {}, change = null, keyOf = (row) => row[columns[0][1]]) {
  const header = ([heading, key, , kind]) => {
    const order = { [key]: "ascending", [`-${key}`]: "descending" }[state.sort];
    const [first, second] = kind === "number" ? [`-${key}`, key] : [key, `-${key}`];
    const sortable = change && key && !Array.isArray(rows[0][key]);
    const sort = () => change({ sort: state.sort === first ? second : first });
    return h("th", { class: kind, "aria-sort": order }, sortable ? h("button", { onclick: sort }, heading) : heading);
  };
  const cell = (row) => ([heading, key, render, kind]) =>
    h("td", { class: kind, "data-label": heading }, render ? render(row[key], row) : row[key] ?? "–");
  return h("div", { class: "scroll" }, h("table", {},
    h("thead", {}, h("tr", {}, columns.map(header))),
    h("tbody", {}, rows.map((row) => h("tr", { "data-key": keyOf(row) }, columns.map(cell(row))))),
  ));
}

/** Show the filter of a detail table, with a link that removes it. */
export const scope = (view, value) => value != null && h("a", { class: "scope", href: `#${view}`, title: "Show all" }, h("span", {}, plain(value)), "×");
