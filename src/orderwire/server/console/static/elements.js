// Building blocks. Strings only ever become text nodes or attribute values, never markup.

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== false && child != null));
  return element;
}

export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** An array becomes a repeated parameter. */
export const query = (values) =>
  new URLSearchParams(Object.entries(values).flatMap(([name, value]) => [value ?? []].flat().map((each) => [name, each]))).toString();
export const link = (view, values, ...text) => h("a", { href: `#${view}?${query(values)}` }, text);
export const go = (view, values) => (location.hash = `${view}?${query(values)}`);
/** A Kafka topic, with the persistent topics that it stores if their names differ. */
export const bothNames = (kafkaTopic, names) => [kafkaTopic, names?.length > 0 && h("small", { class: "line" }, list(names))];
export const badge = (text, tone = "") => h("span", { class: `badge ${tone}` }, text);
export const empty = (heading, ...text) => h("div", { class: "empty" }, h("h3", {}, heading), h("p", {}, text));
export const failure = (error) => h("div", { class: "empty error", role: "alert" }, h("p", { class: "cause" }, error.message));

export async function get(path, values = {}, signal = null) {
  const response = await fetch(new URL(`api/${path}?${query(values)}`, location.origin + location.pathname), { signal });
  const isJson = response.headers.get("content-type") === "application/json";
  const body = isJson ? await response.json() : { error: await response.text() };
  if (!response.ok) throw Object.assign(new Error(body.error), body, { status: response.status });
  return body;
}

const formatter = (format) => (value) => (value == null ? "–" : format(value));
const digits = (value) => value.toLocaleString("en", Math.abs(value) < 100 ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: 0 });
export const count = formatter((value) => value.toLocaleString("en"));
export const rate = formatter(digits);
export const millis = formatter((value) => `${digits(value || 0)} ms`);
const TIME_UNITS = [["days", 86400], ["h", 3600], ["min", 60]];
export const duration = formatter((seconds) => {
  const [unit, size] = TIME_UNITS.find(([, size]) => seconds >= 2 * size) ?? (seconds < 1 ? ["ms", 0.001] : ["s", 1]);
  return `${digits(seconds / size)} ${unit}`;
});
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

/** A component that renders a source's summary. */
export function summary(source, render) {
  const node = h("div", { class: "view" });
  return { node, refresh: async () => node.replaceChildren(...[await render(await get(source))].flat()) };
}

export function pager({ page, total }, size, turn) {
  if (total <= size) return "";
  const last = Math.min(total, (page + 1) * size);
  return h("div", { class: "pager" },
    h("span", {}, `${count(page * size + 1)}–${count(last)} of ${count(total)}`),
    h("button", { disabled: page === 0, onclick: () => turn(page - 1) }, "Previous"),
    h("button", { disabled: last === total, onclick: () => turn(page + 1) }, "Next"),
  );
}

/** A card whose rows the server filters, sorts and pages. `render(rows, state, change)` shows them, and `received` gets each response. */
export function paged({ heading, path, size = 15, where = {}, sort = "", problems, nothing, render, controls, received }) {
  const state = { page: 0, size, q: "", sort, ...where };
  const body = h("div");
  let loading = new AbortController();
  let rendered = "";
  async function refresh() {
    loading.abort();
    const { signal } = (loading = new AbortController());
    const result = await get(path, state, signal).catch((error) => signal.aborted || Promise.reject(error));
    if (signal.aborted) return;
    received?.(result);
    const text = JSON.stringify([result, state, innerWidth]);
    const selection = getSelection();
    const selecting = !selection.isCollapsed && body.contains(selection.anchorNode);
    if (text === rendered || selecting) return;
    rendered = text;
    state.page = result.page;
    const none = state.q || state.problems ? empty("No matches", "Change the filter to see more.") : nothing();
    const { scrollLeft = 0, scrollTop = 0 } = body.firstChild ?? {};
    const focusable = () => [".pager button", "th button", "a", "input"].flatMap((each) => [...body.querySelectorAll(each)]);
    const focused = focusable().indexOf(document.activeElement);
    body.replaceChildren(result.total ? render(result.rows, state, change) : none, pager(result, size, (page) => change({ page })));
    body.firstChild.scrollTo(scrollLeft, scrollTop);
    focusable()[focused]?.focus({ preventScroll: true });
  }
  function change(values) {
    Object.assign(state, { page: 0 }, values);
    getSelection().containsNode(body, true) && getSelection().removeAllRanges();
    reload();
  }
  function reload() {
    return refresh().catch((error) => {
      rendered = "";
      body.replaceChildren(failure(error));
    });
  }
  const node = card(heading, [
    controls,
    problems && h("label", { class: "check" }, h("input", { type: "checkbox", onchange: (event) => change({ problems: event.target.checked }) }), problems),
    h("input", { type: "search", value: state.q, placeholder: "Filter", "aria-label": `Filter: ${heading}`, oninput: (event) => change({ q: event.target.value }) }),
  ], body);
  return { node, refresh, reload };
}

/** Columns are [heading, key, render, class]. Without `change` the table cannot be sorted. */
export function grid(columns, rows, state = {}, change = null) {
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
    h("tbody", {}, rows.map((row) => h("tr", {}, columns.map(cell(row))))),
  ));
}

export const table = ({ columns, ...options }) => paged({ ...options, render: (...given) => grid(columns, ...given) });

/** Show the filter of a detail table, with a link that removes it. */
export const scope = (view, value) => value != null && h("a", { class: "scope", href: `#${view}`, title: "Show all" }, h("span", {}, value), "×");
