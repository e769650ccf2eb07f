// The building blocks of pages: links, badges, tables and timeline bars.
import { ROOT, path, search } from "./api.js";
import { h } from "./dom.js";

const SHAPES = { done: "✓", ready: "✓", active: "✓", failed: "✕", silent: "✕", dead: "✕", running: "●", starting: "●", waiting: "◆", parked: "▲", compensating: "↺", cancelled: "⊘", paused: "‖", held: "‖", draining: "↘", drained: "↘", "timed out": "◷" };

export const stateClass = (name) => (name === "timed out" ? "timed-out" : name);
/** A state, told apart by shape and word as well as by colour. */
export const state = (name) => h("span", { className: `state ${stateClass(name)}` }, h("span", { "aria-hidden": "true" }, `${SHAPES[name] ?? "○"} `), name);
/** A node's state, with the time that a draining worker has left. */
export function nodeState(node) {
  if (!node.draining || node.state !== "ready") return state(node.state);
  return [state("draining"), typeof node.drain_left === "number" && note(`${node.drain_left} s left`)];
}
export const tag = (text) => [" ", h("span", { className: "tag" }, text)];
export const nodeName = (node, name = node.id) => [name, node.leader && tag(node.leading ? "leader" : "standby")];
export const code = (text) => h("span", { className: "code" }, text);
export const note = (...text) => h("div", { className: "quiet small" }, text);
export const block = (text) => h("div", { className: "sheet" }, h("pre", { tabIndex: 0 }, text));
export const value = (text = "") => (text.length > 300 ? h("details", {}, h("summary", {}, code(`${text.slice(0, 120)}…`)), block(text)) : h("span", { className: "code exact" }, text));
/** A text with its line breaks and blanks. */
export const exact = (text) => h("pre", { className: "exact", tabIndex: text.length > 300 ? 0 : null }, text);
export const problem = (caught) => h("p", { className: "message", role: "alert" }, caught.message);
export const section = (title, ...content) => h("section", { "data-key": title }, h("h2", {}, title), content);

export const link = (to, ...text) => h("a", { href: ROOT + to }, text);
export const runPath = (run) => ROOT + path`runs/${run}`;
export const runLink = (run) => h("a", { href: runPath(run), className: "code id", title: run }, run);
export const runsLink = (filter, ...text) => link(`runs${search(filter)}`, text);
export const scheduleLink = (name) => link(`schedules${search({ prefix: name })}`, name);
/** Browsers resolve these keys in a path, even if they are encoded. */
export const isDots = (key) => key === "." || key === "..";
export const keyLink = (key) => link(isDots(key) ? `records${search({ key })}` : path`records/${key}`, code(key));

/** Store a page's settings in its URL. */
export const remember = (parameters) => history.replaceState(null, "", location.pathname + search(parameters));

export function navigate(url) {
  history.pushState(null, "", url);
  dispatchEvent(new PopStateEvent("popstate"));
  document.getElementById("main").focus({ preventScroll: true });
  scrollTo(0, 0);
}

/**
 * A table whose rows become cards in narrow windows. A column is "name" or "name:class".
 * A row is an array of cells, identified by the text of the first, or a finished `tr`.
 */
export function table(columns, rows, empty) {
  if (!rows.length) return h("p", { className: "quiet" }, empty);
  const head = columns.map((column) => column.split(":"));
  const row = (cells) => {
    const made = cells.map((cell, at) => h("td", { className: head[at][1], "data-label": head[at][0] }, cell));
    return h("tr", { "data-key": made[0].textContent }, made);
  };
  return h("div", { className: "sheet", tabIndex: 0, role: "group", "aria-label": head.map(([name]) => name).join(", ") }, h("table", {},
    h("thead", {}, h("tr", {}, head.map(([name, className]) => h("th", { className }, name)))),
    h("tbody", {}, rows.map((each) => (Array.isArray(each) ? row(each) : each)))));
}

/** A definition list of the members that have a value. */
export const facts = (className, members) => h("dl", { className },
  Object.entries(members).map(([name, shown]) => shown && h("div", { "data-key": name }, h("dt", {}, name), h("dd", {}, shown))));

/** A bar on the time axis [from, to]: dashed from `queued` to `start`, then solid until `end`. Times are in seconds. */
export function timeline([from, to], { queued, start, end, phase }, label) {
  const percent = (time) => Math.min(100, Math.max(0, (100 * (time - from)) / Math.max(to - from, 0.001)));
  const bar = (left, right, className) => h("span", { className, style: `left: ${Math.min(99, percent(left))}%; width: ${percent(right) - percent(left)}%` });
  return h("div", { className: "line", role: "img", "aria-label": label, title: label }, start - queued > 0.001 && bar(queued, start, "wait"), bar(start, end, stateClass(phase)));
}
