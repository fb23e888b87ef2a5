// Routing. A view is a function of the URL's parameters that returns {parts, subject}: components with a
// `node`, and what to call unavailable if the server cannot reach their source.
import { audit } from "./audit.js";
import { causality } from "./causality.js";
import { brokers, consumers } from "./cluster.js";
import { h } from "./elements.js";
import { fleet } from "./fleet.js";
import { pause } from "./live.js";
import { messages } from "./messages.js";
import { tables } from "./tables.js";
import { topology } from "./topology.js";
import { traffic } from "./traffic.js";

const VIEWS = { topology, traffic, fleet, brokers, consumers, messages, tables, audit };
const LINKED_VIEWS = { causality };
const main = document.querySelector("main");
const title = (name) => name[0].toUpperCase() + name.slice(1);

function route() {
  const [wanted, query] = location.hash.slice(1).split("?");
  const views = { ...VIEWS, ...LINKED_VIEWS };
  const name = Object.hasOwn(views, wanted) ? wanted : "topology";
  document.title = `${title(name)} · Orderwire`;
  document.querySelector("nav").replaceChildren(
    ...Object.keys(VIEWS).map((each) =>
      h("a", { href: `#${each}`, "aria-current": each === (name in LINKED_VIEWS ? "messages" : name) && "page" }, title(each)),
    ),
  );
  const { parts, subject } = views[name](Object.fromEntries(new URLSearchParams(query)));
  for (const plot of main.querySelectorAll(".js-plotly-plot")) Plotly.purge(plot);
  main.replaceChildren(h("div", { id: "notice", role: "status", "data-subject": subject }), h("div", { class: "view" }, parts.map((part) => part.node)));
  pause(false);
}

addEventListener("hashchange", route);
route();
