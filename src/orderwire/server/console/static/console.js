// Routing and the refresh loop. A view is a function of the URL's parameters that returns
// {parts, live}: components with `node` and an optional `refresh()`, and whether to keep polling.
import { audit } from "./audit.js";
import { causality } from "./causality.js";
import { brokers, consumers } from "./cluster.js";
import { h } from "./elements.js";
import { fleet } from "./fleet.js";
import { messages } from "./messages.js";
import { tables } from "./tables.js";
import { topology } from "./topology.js";
import { traffic } from "./traffic.js";

const REFRESH_MS = 2000;
const VIEWS = { topology, traffic, fleet, brokers, consumers, messages, tables, audit };
const LINKED_VIEWS = { causality };
const main = document.querySelector("main");
const button = document.querySelector("#live");
const title = (name) => name[0].toUpperCase() + name.slice(1);
let paused = false;
let shown = 0;

function showStatus(failed) {
  button.textContent = paused ? "Paused" : failed ? "Retrying" : "Live";
  button.className = paused ? "paused" : failed ? "failed" : "";
}

async function route() {
  const turn = ++shown;
  const [wanted, query] = location.hash.slice(1).split("?");
  const views = { ...VIEWS, ...LINKED_VIEWS };
  const name = Object.hasOwn(views, wanted) ? wanted : "topology";
  document.title = `${title(name)} · Orderwire`;
  document.querySelector("nav").replaceChildren(
    ...Object.keys(VIEWS).map((each) =>
      h("a", { href: `#${each}`, "aria-current": each === (name in LINKED_VIEWS ? "messages" : name) && "page" }, title(each)),
    ),
  );
  const { parts, live, subject } = views[name](Object.fromEntries(new URLSearchParams(query)));
  const notice = h("div", { class: "card empty", role: "status" }, "Loading…");
  const content = h("div", { class: "view", hidden: live }, parts.map((part) => part.node));
  notice.hidden = !live;
  button.hidden = !live;
  for (const plot of main.querySelectorAll(".js-plotly-plot")) Plotly.purge(plot);
  main.replaceChildren(notice, content);
  for (let first = true; turn === shown && (first || live); first = false) {
    if (first || !(paused || document.hidden)) {
      let failure = null;
      await Promise.all(parts.map((part) => part.refresh?.())).catch((error) => (failure = error));
      if (turn !== shown) return;
      if (failure) {
        const heading = failure.status ? `${subject} unavailable` : "The console is not responding";
        const retry = live && h("p", {}, "Retrying automatically.");
        notice.replaceChildren(h("h2", {}, heading), h("p", { class: "cause" }, failure.message), retry || "");
        notice.className = "card empty error";
      }
      notice.hidden = !failure;
      content.hidden = Boolean(failure);
      showStatus(failure);
    }
    await new Promise((resume) => setTimeout(resume, REFRESH_MS));
  }
}

button.addEventListener("click", () => {
  paused = !paused;
  showStatus(false);
});
addEventListener("hashchange", route);
route();
