// Live lists, whose rows the server filters, sorts and pages.
import { card, empty, grid, h, pager } from "./elements.js";
import { live } from "./live.js";

/** The filter, order and page of each list, so that Back finds them as they were. */
const states = new Map();

/**
 * Return a card. `render(rows, state, change)` shows the rows, and `footer(result, again)` follows them.
 * Further options are those of `live`.
 */
export function paged({ heading, path, size = 15, where = {}, sort = "", problems, nothing, render, controls, footer, ...options }) {
  const key = JSON.stringify([path, heading, where]);
  const state = states.get(key) ?? { page: 0, size, q: "", sort, ...where };
  states.set(key, state);
  const body = live(async ({ get, again }) => {
    const result = await get(path, state);
    state.page = result.page;
    const none = () => (state.q || state.problems ? empty("No matches", "Change the filter to see more.") : nothing());
    return [result.total ? render(result.rows, state, change) : none(), pager(result, size, (page) => change({ page })), footer?.(result, again)];
  }, options);
  function change(values) {
    Object.assign(state, { page: 0 }, values);
    body.reload();
  }
  const node = card(heading, [
    controls,
    problems && h("label", { class: "check" }, h("input", { type: "checkbox", checked: state.problems, onchange: (event) => change({ problems: event.target.checked }) }), problems),
    h("input", { type: "search", value: state.q, placeholder: "Filter", "aria-label": `Filter: ${heading}`, oninput: (event) => change({ q: event.target.value }) }),
  ], body.node);
  return { node, reload: body.reload };
}

export const table = ({ columns, ...options }) => paged({ ...options, render: (...given) => grid(columns, ...given) });

/** Return a part that renders a source's summary. */
export const summary = (source, render) => live(async ({ get }) => render(await get(source)), { class: "view" });
