// Changes the page into new content by editing only what differs. Focus, typed text, scroll positions
// and the selection belong to nodes, so they survive.
//
// New content is a description: its nodes may be discarded once they have been compared. A handler
// must therefore use its event's target, and not a node that it has captured.
import { flatten, listen, listeners } from "./elements.js";

const keptNodes = new WeakSet();

/** Mark a node that manages its own content, such as a chart. `patch` inserts or removes it, but never edits it. */
export function kept(node) {
  keptNodes.add(node);
  return node;
}

/** Siblings of the same identity correspond, in their order. Give `data-key` to those that can move. */
const identity = (node) => (keptNodes.has(node) ? node : `${node.nodeName} ${node.dataset?.key ?? ""}`);

export function patch(parent, ...content) {
  const present = Map.groupBy(parent.childNodes, identity);
  const wanted = flatten(content).map((each) => {
    const fresh = each instanceof Node ? each : new Text(each);
    const node = present.get(identity(fresh))?.shift() ?? fresh;
    if (node !== fresh) edit(node, fresh);
    return node;
  });
  for (const node of [...present.values()].flat()) node.remove();
  wanted.forEach((node, at) => parent.childNodes[at] === node || parent.insertBefore(node, parent.childNodes[at] ?? null));
}

function edit(node, fresh) {
  if (node instanceof Text) {
    if (node.data !== fresh.data) node.data = fresh.data;
    return;
  }
  if (node.open) return; // the user has opened these details, and is reading them
  if (node.defaultChecked !== fresh.defaultChecked) node.checked = fresh.checked;
  for (const name of new Set([...node.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (value === node.getAttribute(name)) continue;
    if (value === null) node.removeAttribute(name);
    else if (name === "style") node.style.cssText = value; // the Content Security Policy forbids the attribute
    else node.setAttribute(name, value);
  }
  listen(node, listeners.get(fresh));
  patch(node, ...fresh.childNodes);
}
