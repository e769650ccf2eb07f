// Creating and updating elements. Strings always become text nodes, never markup.
import { visible } from "./text.js";

const SVG = new Set(["svg", "path", "rect", "title"]);
const flat = (children) => children.flat(Infinity).filter((child) => child || child === 0).map((child) => (typeof child === "string" ? visible(child) : child));

/** Create an element. Children may be nested arrays; null, undefined, false and "" are left out. */
export function h(name, properties = {}, ...children) {
  const made = SVG.has(name) ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (value === null || value === undefined) continue;
    if (key in made && key !== "list" && !SVG.has(name)) made[key] = value;
    else made.setAttribute(key, value);
  }
  made.append(...flat(children));
  return made;
}

/**
 * Update the children of `place` in place, so that focus, selection, scrolling and typed text survive.
 * An element with `data-key` is only ever reused for the same key: a focused button keeps its meaning.
 */
export function render(place, ...children) {
  const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;
  const unused = new Map();
  for (const node of place.childNodes) {
    if (!unused.has(identity(node))) unused.set(identity(node), []);
    unused.get(identity(node)).push(node);
  }
  const wanted = flat(children).map((child) => {
    const fresh = child instanceof Node ? child : new Text(child);
    const old = unused.get(identity(fresh))?.shift();
    return old ? patch(old, fresh) : fresh;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  wanted.forEach((node, at) => { if (place.childNodes[at] !== node) place.insertBefore(node, place.childNodes[at] ?? null); });
}

function patch(old, fresh) {
  if (old instanceof Text) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return old;
  }
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || name === "aria-busy" || value === old.getAttribute(name)) continue;
    if (name === "style") old.style.cssText = value ?? ""; // the Content-Security-Policy forbids setting the attribute
    else if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  Object.assign(old, { onclick: fresh.onclick, onsubmit: fresh.onsubmit });
  render(old, [...fresh.childNodes]);
  return old;
}

// The first click of a double click may open or close a dialog, or move a row. The second must not hit what has appeared,
// nor submit a form again.
let firstClicked = null;
addEventListener("click", (event) => {
  const control = event.target.closest?.("a, button, input, label");
  if (event.detail === 1) firstClicked = control;
  if (event.detail < 2 || !control) return;
  if (control.type !== "submit" && (control.contains(firstClicked) || firstClicked?.contains(control))) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });

addEventListener("popstate", () => document.querySelectorAll("dialog").forEach((each) => each.close()));

/**
 * Show a modal form. Resolves to true if it was submitted, and to false if it was closed or its page was left.
 * The focus starts where Enter does nothing: in a field that must be filled first, or else on the title.
 */
export function dialog(title, submit, ...content) {
  return new Promise((resolve) => {
    const made = h("dialog", { "aria-label": title, onclose: () => { made.remove(); resolve(made.returnValue === "ok"); } },
      h("form", { method: "dialog", className: "stacked" }, h("h2", { tabIndex: -1 }, title), content,
        h("div", { className: "tools" }, h("button", { type: "button", onclick: () => made.close() }, "Close"),
          h("button", { value: "ok", className: "primary" }, submit))));
    document.body.append(made);
    made.showModal();
    (made.querySelector("input:invalid") ?? made.querySelector("h2")).focus();
  });
}
