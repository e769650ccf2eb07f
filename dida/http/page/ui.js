// What all pages share: elements, requests, the stream of changes, numbers and times as people read them.

/** Make an element: properties, `on…` listeners, then children (texts and elements; null is left out). */
export function h(name, properties = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (key.startsWith("on")) made.addEventListener(key.slice(2), value);
    else if (key in made && key !== "list" && key !== "form") made[key] = value;
    else if (value !== null && value !== false) made.setAttribute(key, value);
  }
  made.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return made;
}

const token = {
  get: () => sessionStorage.getItem("token"),
  set: (text) => sessionStorage.setItem("token", text),
};

/** A refusal: `status`, `code`, and a text for people. */
export class Refusal extends Error {
  constructor(status, members) {
    super(members.detail ?? `the gateway replied ${status}`);
    this.status = status;
    this.code = members.code;
  }
}

async function request(path, options) {
  for (;;) {
    const shown = token.get();
    const headers = { ...options.headers, ...(shown ? { Authorization: `Bearer ${shown}` } : {}) };
    const response = await fetch(path, { ...options, headers });
    if (response.ok) return response;
    const members = await response.json().catch(() => ({}));
    if (response.status !== 401 || !(await askForToken(members.detail))) throw new Refusal(response.status, members);
  }
}

/** Return the JSON of a response; `body` makes it a POST. */
export async function get(path, body, signal) {
  const options = body === undefined ? { signal } : { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body), signal };
  return (await request(path, options)).json();
}

/** Send a line to a node, as telnet does; return its reply, without the `ok`. */
export async function tell(node, line) {
  const { line: reply } = await get("/v1/lines", { node, line });
  if (reply.startsWith("error ")) throw new Refusal(400, { detail: reply.slice(6) });
  return reply.replace(/^(ok|no) ?/, "");
}

let asking = null;
function askForToken(why) {
  asking ??= new Promise((resolve) => {
    const input = h("input", { type: "password", autocomplete: "off", required: true });
    const dialog = h("dialog", { "aria-label": "Token", onclose: () => { dialog.remove(); asking = null; resolve(dialog.returnValue === "ok"); } },
      h("form", { method: "dialog", onsubmit: () => { token.set(input.value.trim()); dialog.returnValue = "ok"; } },
        h("p", {}, `This system asks who you are (${why ?? "forbidden"}). A token is made by `, h("code", {}, "dida token new"), "."),
        h("label", {}, "Token", input), h("button", {}, "Show it")));
    document.body.append(dialog);
    dialog.showModal();
  });
  return asking;
}

// --- the stream ----------------------------------------------------------------------------------

const listeners = new Set();
const last = {};

/** Call `listener(kind, data)` for each event, and at once with the newest of each kind; return how to stop. */
export function watch(listener) {
  listeners.add(listener);
  for (const [kind, data] of Object.entries(last)) listener(kind, kind === "runs" ? { ...data, gap: true, runs: [...kept.values()].reverse() } : data);
  return () => listeners.delete(listener);
}

function say(text, bad) {
  const link = document.getElementById("link");
  if (link.textContent !== text) link.textContent = text;
  link.classList.toggle("bad", bad);
}

/** Read the stream of changes for ever; connect again when it ends. */
export async function follow() {
  for (let pause = 500; ; pause = Math.min(2 * pause, 5000)) {
    try {
      const reader = (await request("/v1/events", {})).body.pipeThrough(new TextDecoderStream()).getReader();
      say("live", false);
      pause = 500;
      for (let text = ""; ; ) {
        const { value, done } = await reader.read();
        if (done) break;
        const events = (text + value).split("\n\n");
        text = events.pop();
        for (const event of events) deliver(event);
      }
    } catch (problem) {
      if (problem instanceof Refusal && problem.status === 403) return say(problem.message, true);
    }
    say("no connection: trying again", true);
    await new Promise((resume) => setTimeout(resume, pause));
  }
}

function deliver(event) {
  const kind = /^event: (.*)$/m.exec(event)?.[1];
  const data = /^data: (.*)$/m.exec(event)?.[1];
  if (!kind || !data) return;
  const found = JSON.parse(data);
  if (kind === "runs") keep(found.runs);
  last[kind] = found;
  for (const listener of [...listeners]) listener(kind, found);
}

const kept = new Map(); // the newest runs, the newest one last
function keep(runs) {
  for (let at = runs.length - 1; at >= 0; at -= 1) { kept.delete(runs[at].run); kept.set(runs[at].run, runs[at]); }
  while (kept.size > 1000) kept.delete(kept.keys().next().value);
}

// --- as people read it ---------------------------------------------------------------------------

export const time = (seconds) => new Date(1000 * seconds).toLocaleTimeString([], { hour12: false });
export const took = (ms) => (ms < 1 ? "< 1 ms" : ms < 1000 ? `${Math.round(ms)} ms` : `${(ms / 1000).toFixed(ms < 1e4 ? 2 : 1)} s`);
const SHAPES = { done: "✓", failed: "✕", "going on": "●", ready: "✓", starting: "●", silent: "✕" };
export const state = (name) => h("span", { className: `state ${name.split(" ")[0]}` }, `${SHAPES[name] ?? "○"} ${name === "going on" ? "running" : name}`);
export const runPath = (run) => `/runs/${encodeURIComponent(run)}`;
export const runLink = (run, text) => h("a", { href: runPath(run), className: "code" }, text ?? run);
export const keyLink = (key) => h("a", { href: `/records/${encodeURIComponent(key)}`, className: "code" }, key);

const dark = matchMedia("(prefers-color-scheme: dark)"); // once: each such object stays in memory for long

/** A colour for an operator: the same each time, apart from that of others, readable in light and dark. */
export function colour(operator) {
  if (!hues.has(operator)) {
    let sum = 7;
    for (const letter of operator) sum = (sum * 31 + letter.charCodeAt(0)) >>> 0;
    hues.set(operator, ["46%", "62%"].map((light) => `hsl(${(sum * 137.5) % 360 | 0} 45% ${light})`));
  }
  return hues.get(operator)[Number(dark.matches)];
}
const hues = new Map();

export function table(head, rows, empty) {
  if (!rows.length) return h("p", { className: "quiet" }, empty);
  const cell = (name, text, column) => h(name, { className: head[column].className ?? "" }, text ?? "");
  return h("div", { className: "sheet", tabIndex: 0, role: "region", "aria-label": head.map((each) => each.name).join(", ") }, h("table", {},
    h("thead", {}, h("tr", {}, head.map((each, column) => cell("th", each.name, column)))),
    h("tbody", {}, rows.map((row) => h("tr", {}, row.map((text, column) => cell("td", text, column)))))));
}

const filled = new WeakMap();

/** Let an element show `what`, as `make` returns it; leave it as it is if it does: what has the focus keeps it. */
export function fill(place, what, make) {
  const text = JSON.stringify(what);
  if (filled.get(place) === text) return;
  filled.set(place, text);
  place.replaceChildren(...[make(what)].flat());
}

export const problem = (caught) => h("p", { className: "message", role: "alert" }, caught.message);
