// Keeps every page up to date. A page consists of live parts, each of which repeats its own requests for
// as long as it is on the page. The header states the age of the oldest one.
//
// A part whose requests fail or are overdue keeps its content, greyed out, below a notice with the cause.
// A part whose request is refused shows the reason instead of its content. Both try again.
import { ago, failure, h, query } from "./elements.js";
import { kept, patch } from "./patch.js";

const TICK_MS = 250;
const REFRESH_MS = 2000;
const TIMEOUT_MS = 30_000;
/** The timeout for queries of a lake, and audits. */
export const SLOW_MS = 300_000;
/** A refresh is overdue once it has taken this much longer than twice the last one. */
const OVERDUE_MS = 5000;
/** So is a snapshot of this age, which the server has failed to replace. */
const SNAPSHOT_AGE_MAX_MS = 15_000;
/** A request may be slow because its query is. After this time, a trivial one checks whether the console responds at all. */
const PROBE_AFTER_MS = 2000;
const PROBE_TIMEOUT_MS = 5000;
/** A part rests this many times as long as its refresh took, so that slow queries do not occupy the server. */
const REST_FACTOR = 3;

const parts = new WeakMap();
const loading = new Set();
const scripts = new Map();
let paused = false;
let isProbing = false;
let probeError = null;

/** Return an error for `load` to throw if the user's input is wrong. */
export const refusal = (message) => Object.assign(new Error(message), { status: 400 });
const isRefusal = ({ status }) => status >= 400 && status < 500 && status !== 401 && status !== 429;

/** Return a response's body, and the age of the server's snapshot. An error has a `status` if the server responded. */
async function request(path, values, signal, timeout) {
  const url = new URL(`api/${path}?${query(values)}`, location.origin + location.pathname);
  let response, body;
  try {
    response = await fetch(url, { signal: AbortSignal.any([signal ?? [], AbortSignal.timeout(timeout)].flat()) });
    body = response.headers.get("content-type") === "application/json" ? await response.json() : { error: await response.text() };
  } catch (error) {
    throw new Error(error.name === "TimeoutError" ? `No response within ${timeout / 1000} s.` : `Cannot connect to ${location.host}.`);
  }
  if (!response.ok) throw Object.assign(new Error(body.error), body, { status: response.status });
  return { body, ageMs: 1000 * response.headers.get("age") };
}

/** Make a single request, such as for suggestions. What a page shows belongs in a live part instead. */
export const get = async (path, values = {}) => (await request(path, values, null, TIMEOUT_MS)).body;

/** Load a script once. After a failure, the next call tries again. */
export function loadScript(src) {
  if (!scripts.has(src)) {
    const script = h("script", { src });
    const loaded = new Promise((onload, onerror) => {
      document.head.append(Object.assign(script, { onload, onerror }));
      setTimeout(onerror, SLOW_MS);
    });
    scripts.set(src, loaded.catch(() => {
      scripts.delete(src);
      script.remove();
      throw new Error(`Cannot load ${src}.`);
    }));
  }
  return scripts.get(src);
}

/**
 * Return a part that shows what `load({ get, signal, again })` returns, and calls it `every` so many milliseconds.
 *
 * `get(path, values)` requests JSON. `again()` marks the result as unfinished, so that the next call follows at once.
 * An `optional` part has a source that a deployment may lack, so the server's errors concern only that part.
 * A part that states what it is doing, or that all is well, shows `whileStale()` or `whilePaused()` instead if it cannot know.
 * Call the part's `reload()` when the user has changed what it shows.
 */
export function live(load, { every = REFRESH_MS, timeout = TIMEOUT_MS, class: kind = "", ...options } = {}) {
  const node = kept(h("div", { class: `live ${kind}` }, h("div", { class: "empty waiting" }, "Loading…")));
  const part = { ...options, node, load, every, timeout, dueAt: 0, tookMs: 0, updatedAt: null, snapshotAgeMs: 0, error: null, attempt: null };
  parts.set(node, part);
  function reload() {
    node.setAttribute("aria-busy", true);
    return refresh(part);
  }
  return { node, reload };
}

async function refresh(part) {
  part.attempt?.abort();
  const { signal } = (part.attempt = new AbortController());
  const startedAt = (part.startedAt = Date.now());
  let snapshotAgeMs = 0;
  let isUnfinished = false;
  async function get(path, values = {}) {
    const { body, ageMs } = await request(path, values, signal, part.timeout);
    signal.throwIfAborted();
    snapshotAgeMs = Math.max(snapshotAgeMs, ageMs);
    return body;
  }
  loading.add(part);
  let content = null;
  let error = null;
  try {
    content = await part.load({ get, signal, again: () => (isUnfinished = true) });
  } catch (thrown) {
    if (isRefusal(thrown) || (part.optional && thrown.status)) content = failure(thrown);
    else error = thrown;
    if (thrown instanceof TypeError) reportError(thrown); // a fault of the page itself
  }
  if (signal.aborted) return;
  loading.delete(part);
  Object.assign(part, { attempt: null, error, dueAt: Date.now() + REFRESH_MS });
  if (!error) {
    const tookMs = Date.now() - startedAt;
    const restMs = isUnfinished ? 0 : Math.max(part.every, REST_FACTOR * Math.min(tookMs, part.tookMs));
    Object.assign(part, { tookMs, snapshotAgeMs, isUnfinished, updatedAt: Date.now() - snapshotAgeMs, dueAt: Date.now() + restMs });
    part.node.removeAttribute("aria-busy");
    patch(part.node, content);
  }
  tick();
}

/** Return why a part is out of date, if it is. */
function problemOf({ error, attempt, startedAt, tookMs, updatedAt, snapshotAgeMs, isUnfinished, node }) {
  const waitedMs = attempt ? Date.now() - startedAt : 0;
  const isNewQuery = updatedAt === null || isUnfinished || node.hasAttribute("aria-busy");
  const isOverdue = (waitedMs > OVERDUE_MS + 2 * tookMs && !isNewQuery) || snapshotAgeMs > SNAPSHOT_AGE_MAX_MS;
  return probeError ?? error ?? (isOverdue && { status: 503, message: "A refresh is overdue." });
}

async function probe() {
  isProbing = true;
  probeError = await request("ping", {}, null, PROBE_TIMEOUT_MS).then(() => null, (error) => error);
  setTimeout(() => (isProbing = false), PROBE_AFTER_MS);
}

function showState(shown) {
  const problems = [];
  for (const part of shown) {
    const problem = problemOf(part);
    part.node.classList.toggle("stale", Boolean(problem));
    const substitute = (paused && part.whilePaused) || (problem && part.whileStale);
    if (substitute) patch(part.node, substitute());
    if (problem) problems.push(problem);
  }
  const times = shown.map(({ updatedAt }) => updatedAt).filter((time) => time !== null);
  const age = times.length > 0 && ago((Date.now() - Math.min(...times)) / 1000);
  const button = document.querySelector("#live");
  button.className = problems.length ? "failed" : paused ? "paused" : "";
  patch(button, paused ? "Paused" : problems.length ? "Out of date" : "Live");
  patch(document.querySelector("#age"), age && `Updated ${age}`);
  const notice = document.querySelector("#notice");
  const isConsoleDown = problems.some(({ status }) => !status);
  const causes = new Set(problems.filter(({ status }) => !status === isConsoleDown).map(({ message }) => message));
  patch(notice, problems.length > 0 && h("div", { class: "card error" },
    h("h2", {}, isConsoleDown ? "The console is not responding" : `${notice.dataset.subject} unavailable`),
    [...causes].map((text) => h("p", { class: "cause" }, text)),
    h("p", {}, age && "What is greyed out is out of date. ", paused ? "Updates are paused." : "Retrying automatically."),
  ));
}

/** Start the refreshes that are due, and cancel those of parts that have left the page. */
function tick() {
  for (const part of loading) {
    if (part.node.isConnected) continue;
    part.attempt.abort();
    part.attempt = null;
    loading.delete(part);
  }
  const shown = [...document.querySelectorAll(".live")].map((node) => parts.get(node));
  for (const part of shown) {
    const isDue = part.dueAt === 0 || (Date.now() >= part.dueAt && !paused && !document.hidden);
    if (isDue && !part.attempt) refresh(part);
  }
  if (!isProbing && (probeError || [...loading].some(({ startedAt }) => Date.now() - startedAt > PROBE_AFTER_MS))) probe();
  showState(shown);
}

/** Pause or resume the refreshes of the page. */
export function pause(isPaused) {
  paused = isPaused;
  tick();
}

document.querySelector("#live").addEventListener("click", () => pause(!paused));
setInterval(tick, TICK_MS);
